"""The data path as objects of the kernel: the same shape for what is wanted and for what is there.

Per network: a namespace `sn-<id>` with a bridge `br0` and a VXLAN device `vx0`. Per task: a namespace
`t-<id>` with eth0, eth1, ... and for each of them a port of the task's name at the network's bridge. The last
one may be the way out (egress.py), whose bridge is in the host's own namespace.

MTU (`endpoint_mtu`): what fits into one underlay packet, so that no tunnel packet is ever fragmented.

    plain       IP 20 | UDP 8 | VXLAN 8 | Ethernet 14 | task's packet                        = packet + 50
    encrypted   IP 20 | ESP 8 | IV 8 | UDP 8 | VXLAN 8 | Ethernet 14 | task's packet | padding | 2 | ICV 16
                what is encrypted, the 2 trailer bytes included, is padded to a multiple of 4 (RFC 4303, 2.4)

On an IPv6 underlay IP has 40 bytes. ESP in UDP (RFC 3948) puts 8 bytes of UDP before ESP.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final, NamedTuple

from swarmnet.core.errors import FailedPrecondition, ResourceExhausted
from swarmnet.core.limits import MIN_TASK_MTU, MIN_TASK_MTU_V6
from swarmnet.core.network.datapath.balancing import Balancer, balancer
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    Peer,
    needs_encap,
    network_name,
    sandbox_name,
)
from swarmnet.core.network.datapath.egress import (
    EGRESS,
    EgressPool,
    Gateway,
    assign_addresses,
    egress_mac,
    gateway,
    has_ipv6,
    without_address,
)
from swarmnet.core.network.datapath.ingress import port_filter, tunnel_filter
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.datapath.xfrm import Policy, PolicyId, Sa, SaCache, SaId, policies
from swarmnet.core.network.endpoints import Endpoint, paired_ipv6
from swarmnet.core.result_cache import ResultCache
from swarmnet.core.text.cidr import subnet_of

VXLAN: Final = "vx0"
_IP_BYTES: Final = {4: 20, 6: 40}
_VXLAN_BYTES: Final = 8 + 8 + 14
_ESP_OUTSIDE_BYTES: Final = 8 + 8 + 16
"""ESP header, IV and ICV."""
_ESP_INSIDE_BYTES: Final = 8 + 8 + 14 + 2
"""UDP, VXLAN and Ethernet headers, and ESP's pad length and next header."""
_ESP_IN_UDP_BYTES: Final = 8
_ADDRESSES_KNOWN: Final = 1 << 16
"""Endpoints that are looked at once only, however often others come and go."""


@dataclass(frozen=True, slots=True)
class NetworkLinks:
    """A network's bridge and VXLAN device. `local` is the source address of its packets.

    Without a `checksum` its UDP checksums are zero: ESP authenticates more than they cover, and they would
    not survive address translation on the way. `bound`: frames count only from the node that has their MAC.
    ESP proves which node that is; on a plain network anybody can write its address.
    """

    vni: int
    port: int
    local: str
    mtu: int
    checksum: bool = True
    bound: bool = False


class Forward(NamedTuple):
    """The place of a remote endpoint: the answer to ARP for `ip`, and the node behind `mac`."""

    ip: str
    mac: str
    vtep: str


@dataclass(slots=True)
class Layout:
    """Kernel objects by what the kernel, or their name, tells them apart by."""

    sas: dict[SaId, Sa] = field(default_factory=dict)
    policies: dict[PolicyId, Policy] = field(default_factory=dict)
    networks: dict[str, NetworkLinks] = field(default_factory=dict)
    forwards: dict[str, dict[str, Forward]] = field(default_factory=dict)
    sandboxes: dict[str, tuple[Interface, ...]] = field(default_factory=dict)
    egress: Gateway | None = None
    balancers: dict[str, Balancer] = field(default_factory=dict)
    filters: dict[str, dict[str, bytes]] = field(default_factory=dict)
    """The programs of ingress.py, by network and link."""


def endpoint_mtu(
    underlay_mtu: int, *, encrypted: bool, ip_version: int = 4, encap: bool = False, least: int = MIN_TASK_MTU
) -> int:
    """The largest MTU of tasks on a network, in bytes. FailedPrecondition if that is not the `least`."""
    outside = _IP_BYTES[ip_version] + (_ESP_OUTSIDE_BYTES + _ESP_IN_UDP_BYTES * encap if encrypted else 0)
    inside, unit = (_ESP_INSIDE_BYTES, 4) if encrypted else (_VXLAN_BYTES, 1)
    mtu = (underlay_mtu - outside) // unit * unit - inside
    if mtu < least:
        needed = outside - (least + inside) // -unit * unit
        raise FailedPrecondition(
            f"an underlay MTU of {underlay_mtu} bytes leaves {mtu} to tasks; {least} are needed",
            hint=f"Raise the MTU of the interface that has the data-path address to {needed} or more.",
        )
    return mtu


def network_mtu(desired: Desired, network: DesiredNetwork, underlay_mtu: int) -> int:
    """The MTU of the network's tasks on this node. FailedPrecondition if what was asked for does not fit, or
    IPv6 does not, which the kernel takes off links that are too narrow for it."""
    largest = endpoint_mtu(
        underlay_mtu,
        encrypted=network.encrypted,
        ip_version=ip_address(desired.address).version,
        encap=needs_encap(desired, network),
        least=MIN_TASK_MTU_V6 if any(":" in each for each in network.subnets) else MIN_TASK_MTU,
    )
    if network.mtu > largest:
        raise FailedPrecondition(
            f"the network's MTU of {network.mtu} bytes does not fit: an underlay MTU of {underlay_mtu} "
            f"leaves {largest} to tasks",
            hint="Raise the MTU of the interface that has the data-path address, or create the network anew "
            f"with --opt mtu={largest} or less.",
        )
    return network.mtu or largest


def fit_mtu(desired: Desired, underlay_mtu: int, built: Collection[str]) -> tuple[Desired, dict[str, str]]:
    """The wish without the networks whose MTU does not fit, and why it does not, by namespace.

    One that is built already stays, with the MTU that does: the underlay's has changed, and its tasks run. If
    none does, it is refused as well, and the others go on.
    """
    networks, refused = [], {}
    for network in desired.networks:
        name = network_name(network.id)
        wishes = (network, replace(network, mtu=0)) if name in built else (network,)
        for wish in wishes:
            try:
                network_mtu(desired, wish, underlay_mtu)
            except FailedPrecondition as error:
                refused[name] = str(error)
            else:
                refused.pop(name, None)
                networks.append(wish)
                break
    return replace(desired, networks=tuple(networks)), refused


def layout(desired: Desired, underlay_mtu: int, pool: EgressPool | None = None) -> Layout:
    """The kernel objects that `desired` is made of. FailedPrecondition if the underlay's MTU is too small,
    ResourceExhausted if the way out has no address left; `pool` is needed if a task has one."""
    return LayoutCache().of(desired, underlay_mtu, pool)


class LayoutCache:
    """The layouts of one wish after the other: what has not changed is taken from the last one.

    Keys of networks and epochs that are no longer wished for are not kept. `pause` is called now and then
    during long work.
    """

    def __init__(self, pause: Callable[[], None] = lambda: None) -> None:
        self._pause = pause
        self._last: tuple[object, Layout] | None = None
        self._sas: dict[str, SaCache] = {}
        self._forwards = ResultCache(forwards)

    def of(self, desired: Desired, underlay_mtu: int, pool: EgressPool | None = None) -> Layout:
        """Not to be changed. Raises as `layout`."""
        of = desired, underlay_mtu, pool
        if self._last is None or self._last[0] != of:
            ids = {each.id for each in desired.networks}
            self._last = None
            self._sas = {id_: made for id_, made in self._sas.items() if id_ in ids}
            self._forwards.keep_only(ids)
            self._last = of, self._make(desired, underlay_mtu, pool)
        return self._last[1]

    def fit_egress(
        self, desired: Desired, underlay_mtu: int, pool: EgressPool
    ) -> tuple[Layout, Desired, dict[str, str]]:
        """The layout of as much of the wish as the way out has addresses for, that part of the wish, and by
        name why other tasks have to wait. Those that are out already do not. Raises as `layout`."""
        try:
            return self.of(desired, underlay_mtu, pool), desired, {}
        except ResourceExhausted as error:
            out = {sandbox_name(each.id): each.open_egress for each in desired.sandboxes if each.egress}
            waiting = without_address(out, pool, [name for name, opened in out.items() if opened])
            if pool.assigned.keys() & waiting:
                raise
            sandboxes = (each for each in desired.sandboxes if sandbox_name(each.id) not in waiting)
            desired = replace(desired, sandboxes=tuple(sandboxes))
            return self.of(desired, underlay_mtu, pool), desired, dict.fromkeys(waiting, str(error))

    def _make(self, desired: Desired, underlay_mtu: int, pool: EgressPool | None) -> Layout:
        wanted = Layout()
        for network in desired.networks:
            name = network_name(network.id)
            mtu = network_mtu(desired, network, underlay_mtu)
            wanted.networks[name] = NetworkLinks(
                network.vni,
                network.port,
                desired.address,
                mtu,
                checksum=not network.encrypted,
                bound=network.encrypted,
            )
            own = frozenset(_own_addresses(desired.sandboxes, network.id))
            of = network.endpoints, network.peers, network.subnets, own
            wanted.forwards[name] = self._forwards.of(network.id, *of)
            if network.mesh is not None:
                wanted.filters[name] = _ingress_filters(desired.sandboxes, network.id, network.mesh)
            if network.encrypted:
                made = self._sas.setdefault(network.id, SaCache(self._pause)).of(desired, network)
                wanted.sas |= {sa.id: sa for sa in made}
                wanted.policies |= {policy.id: policy for policy in policies(desired, network)}
        for sandbox in desired.sandboxes:
            wanted.sandboxes[sandbox_name(sandbox.id)] = interfaces(
                sandbox, desired.networks, wanted.networks
            )
            on = {each.network_id for each in sandbox.endpoints}
            virtuals = (virtual for each in desired.networks if each.id in on for virtual in each.virtuals)
            if sandbox.uses_resolver:
                wanted.balancers[sandbox_name(sandbox.id)] = balancer(virtuals, sandbox.ports)
        if any(sandbox.egress for sandbox in desired.sandboxes):
            assert pool is not None, "nobody said where the way out leads"
            _let_out(wanted, desired.sandboxes, pool, underlay_mtu)
        return wanted


def _ingress_filters(
    sandboxes: Iterable[DesiredSandbox], network_id: str, mesh: frozenset[str]
) -> dict[str, bytes]:
    attached = [
        (sandbox, each.mac)
        for sandbox in sandboxes
        for each in sandbox.endpoints
        if each.network_id == network_id
    ]
    local = frozenset(mac for sandbox, mac in attached if sandbox.is_mesh)
    others = (sandbox for sandbox, _ in attached if not sandbox.is_mesh)
    ports = {sandbox_name(sandbox.id): port_filter(sandbox.ingress_ports) for sandbox in others}
    return {VXLAN: tunnel_filter(local, mesh), **ports}


def _let_out(wanted: Layout, sandboxes: Iterable[DesiredSandbox], pool: EgressPool, mtu: int) -> None:
    """Give the tasks that are to have a way out the interface that it is."""
    names = {sandbox_name(sandbox.id): sandbox.open_egress for sandbox in sandboxes if sandbox.egress}
    others = {name: wanted.sandboxes[name] for name in names}
    bridge = gateway(pool.subnets, mtu, ipv6=any(map(has_ipv6, others.values())))
    wanted.egress = replace(bridge, gated=pool.gated)
    gateways = tuple(each.partition("/")[0] for each in wanted.egress.addresses)
    for name, addresses in assign_addresses(
        others, pool, [name for name, opened in names.items() if opened]
    ).items():
        mac, through = egress_mac(addresses), gateways[: len(addresses)]
        wanted.sandboxes[name] = (*others[name], Interface(EGRESS, addresses, mac, mtu, gateways=through))


def interfaces(
    sandbox: DesiredSandbox, networks: Iterable[DesiredNetwork], links: Mapping[str, NetworkLinks]
) -> tuple[Interface, ...]:
    """A task's interfaces in order; one on a network not among `networks` has MTU 0 and is never built."""
    subnets = {each.id: each.subnets for each in networks}
    joined = []
    for endpoint in sandbox.endpoints:
        name = network_name(endpoint.network_id)
        own = {subnet_of(address) for address in endpoint.addresses}
        routes = tuple(sorted(set(subnets.get(endpoint.network_id, ())) - own))
        mtu = links[name].mtu if name in links else 0
        joined.append(Interface(name, endpoint.addresses, endpoint.mac, mtu, routes))
    return tuple(joined)


def forwards(
    endpoints: Iterable[Endpoint], peers: Iterable[Peer], subnets: tuple[str, ...], own: frozenset[str]
) -> dict[str, Forward]:
    """An entry for each IP of a network's remote endpoints: an IPv4 one implies its IPv6 one (endpoints.py).
    `own` are the IPs and MACs of this node's tasks on the network.

    Left out: endpoints of nodes that are no peers (they hold no key), addresses outside the network, and
    whatever claims the IP or MAC of one of our own tasks.
    """
    vteps = {peer.node_id: peer.address for peer in peers}
    ipv6 = next((each for each in _parsed(subnets) if isinstance(each, IPv6Network)), None)
    entries: dict[str, Forward] = {}
    for ip, node_id, mac in sorted((str(each.ip), each.node_id, each.mac) for each in endpoints):
        if node_id in vteps and not own & {ip, mac} and _is_within(ip, subnets):
            both = (ip,) if ipv6 is None or ":" in ip else (ip, paired_ipv6(ip, ipv6))
            entries |= {address: Forward(address, mac, vteps[node_id]) for address in both}
    return entries


@lru_cache(_ADDRESSES_KNOWN)
def _is_within(ip: str, subnets: tuple[str, ...]) -> bool:
    address = ip_address(ip)
    return any(address in subnet for subnet in _parsed(subnets))


@lru_cache
def _parsed(subnets: tuple[str, ...]) -> tuple[IPv4Network | IPv6Network, ...]:
    return tuple(map(ip_network, subnets))


def _own_addresses(sandboxes: Iterable[DesiredSandbox], network_id: str) -> Iterable[str]:
    for sandbox in sandboxes:
        for endpoint in sandbox.endpoints:
            if endpoint.network_id == network_id:
                yield from (address.partition("/")[0] for address in endpoint.addresses)
                yield endpoint.mac
