"""The data path as kernel objects, in one form for both the desired and the actual state.

Each network has a namespace `sn-<id>` with a bridge `br0` and a VXLAN device `vx0`. Each sandbox has a
namespace `t-<id>` with eth0, eth1, ..., whose peers are ports of the networks' bridges, named after the
sandbox. The last interface may lead to the egress bridge in the host's namespace (egress.py).

A network that is encrypted while it runs gets a second VXLAN device, `vx1`, and later loses the first. The
name stays, because Linux 6.1 cannot rename a device that is up.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import chain
from typing import Final, NamedTuple

from swarmnet.core.differences import Index
from swarmnet.core.limits import MIN_TASK_MTU_V6
from swarmnet.core.network.datapath.balancing import Balancer, ReturnPath, VirtualIp
from swarmnet.core.network.datapath.desired import (
    FOREIGN_EGRESS,
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    network_name,
    sandbox_name,
    spare_name,
)
from swarmnet.core.network.datapath.egress import (
    EGRESS,
    EgressPool,
    Gateway,
    assign_addresses,
    egress_mac,
    gateway,
    has_ipv6,
    uses_open_range,
)
from swarmnet.core.network.datapath.ingress import port_filter, tunnel_filter
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.datapath.mtu import interface_mtus
from swarmnet.core.network.datapath.xfrm import Policy, PolicyId, Sa, SaCache, SaId, policies, shortcuts
from swarmnet.core.network.endpoints import Endpoint, paired_ipv6
from swarmnet.core.result_cache import ResultCache
from swarmnet.core.text.cidr import subnet_of

VXLAN: Final = "vx0"
VXLAN_NAMES: Final = (VXLAN, "vx1")
_CACHED_ADDRESSES: Final = 1 << 14
"""The size of the cache of subnet checks on endpoint addresses."""


@dataclass(frozen=True, slots=True)
class NetworkLinks:
    """The settings of a network's bridge and VXLAN device. `local` is the tunnel's source address.

    Encrypted networks have no UDP `checksum`: ESP already authenticates the packet, and the checksum would
    not survive NAT. A `bound` device accepts a MAC only from its own node. An encrypted device is always
    bound, so of two devices, the flag describes the plain one (paths/sources.py).

    `plain_port` is that of a further, plain device, or 0. `has_second_name` means that a device may be `vx1`.
    """

    vni: int
    port: int
    local: str
    mtu: int
    checksum: bool = True
    bound: bool = True
    plain_port: int = 0
    has_second_name: bool = field(default=False, compare=False)
    is_ingress: bool = field(default=False, compare=False)
    has_lanes: bool = field(default=False, compare=False)

    @property
    def encrypted(self) -> bool:
        return not self.checksum


class Via(Enum):
    """The VXLAN device to which a network's bridge sends a MAC."""

    MAIN = auto()
    PLAIN = auto()
    """The plain one of two."""
    INCOMPLETE = auto()
    """One of two, while the other lacks the endpoint's entries."""


class Forward(NamedTuple):
    """The forwarding entry of a remote endpoint: `ip` resolves to `mac`, which is at the node `vtep`."""

    ip: str
    mac: str
    vtep: str
    via: Via = Via.MAIN


@dataclass(slots=True)
class Layout:
    """All kernel objects of the data path, keyed by their kernel identity or their name."""

    sas: dict[SaId, Sa] = field(default_factory=dict)
    policies: dict[PolicyId, Policy] = field(default_factory=dict)
    networks: dict[str, NetworkLinks] = field(default_factory=dict)
    forwards: dict[str, dict[str, Forward]] = field(default_factory=dict)
    sandboxes: dict[str, tuple[Interface, ...]] = field(default_factory=dict)
    egress: Gateway | None = None
    balancers: dict[str, Balancer] = field(default_factory=dict)
    filters: dict[str, dict[str, bytes]] = field(default_factory=dict)
    """The ingress network's filters (ingress.py), by network and link."""


class _Segment(NamedTuple):
    """The settings of a network on which its sandboxes' interfaces depend."""

    subnets: tuple[str, ...]
    mtu: int
    route_mtu: int


def layout(desired: Desired, underlay_mtu: int, pool: EgressPool | None = None) -> Layout:
    """Return the kernel objects that implement `desired`. `pool` is required if a sandbox has egress.

    Raise ResourceExhausted if egress addresses run out, which they do not for what admission.py admits.
    """
    return LayoutCache().of(desired, underlay_mtu, pool)


class LayoutCache:
    """A builder of successive layouts that reuses the unchanged parts of the previous one.

    It keeps no keys of networks or epochs that are no longer desired. `pause` is called periodically during
    long work.
    """

    def __init__(self, pause: Callable[[], None] = lambda: None) -> None:
        self._pause = pause
        self._last: tuple[object, Layout] | None = None
        self._sas: dict[str, SaCache] = {}
        self._forwards: dict[str, _Forwards] = {}
        self._networks = ResultCache(self._lay_out_network)
        self._interfaces = ResultCache(_interfaces)
        self._with_egress = ResultCache(_with_egress)
        self._balancer = ResultCache(_balancer)
        self._virtuals = ResultCache(_concatenate)

    def of(self, desired: Desired, underlay_mtu: int, pool: EgressPool | None = None) -> Layout:
        """Return the layout of `desired`, which the caller must not modify. Raise as `layout` does."""
        of = desired, underlay_mtu, pool
        if self._last is None or self._last[0] != of:
            ids = {each.id for each in desired.networks}
            self._last = None
            self._networks.keep_only(ids)
            self._sas = {id_: made for id_, made in self._sas.items() if id_ in ids}
            self._forwards = {id_: self._forwards.get(id_) or _Forwards() for id_ in ids}
            self._last = of, self._make(desired, underlay_mtu, pool)
        return self._last[1]

    def _make(self, desired: Desired, underlay_mtu: int, pool: EgressPool | None) -> Layout:
        wanted = Layout(policies={each.id: each for each in shortcuts(desired)})
        attached = defaultdict[str, list[DesiredSandbox]](list)
        for sandbox in desired.sandboxes:
            for endpoint in sandbox.endpoints:
                attached[endpoint.network_id].append(sandbox)
        node, segments = replace(desired, networks=(), sandboxes=()), {}
        for network in desired.networks:
            id_ = network.id
            part, segments[id_] = self._networks.of(id_, node, network, attached[id_], underlay_mtu)
            wanted.networks |= part.networks
            wanted.forwards |= part.forwards
            wanted.filters |= part.filters
            wanted.sas |= part.sas
            wanted.policies |= part.policies
        named = {sandbox_name(each.id): each for each in desired.sandboxes}
        for name, sandbox in named.items():
            joined = [segments.get(each.network_id) for each in sandbox.endpoints + sandbox.unplugged]
            wanted.sandboxes[name] = self._interfaces.of(name, sandbox, joined)
        if leaving := {name: each for name, each in named.items() if each.egress}:
            assert pool is not None, "a sandbox has egress, but there is no egress pool"
            self._add_egress(wanted, leaving, pool, underlay_mtu)
        wanted.balancers = self._balancers(desired, wanted.sandboxes)
        for cache in (self._interfaces, self._with_egress, self._balancer):
            cache.keep_only(named)
        return wanted

    def _lay_out_network(
        self, node: Desired, network: DesiredNetwork, attached: Collection[DesiredSandbox], underlay_mtu: int
    ) -> tuple[Layout, _Segment]:
        """Return one network's own objects. `node` has neither networks nor sandboxes."""
        part, name = Layout(), network_name(network.id)
        mtu, route_mtu = interface_mtus(node, network, underlay_mtu)
        part.networks[name] = NetworkLinks(
            network.vni,
            network.port,
            node.address,
            mtu,
            checksum=not network.encrypted,
            bound=network.binds_plain or (network.encrypted and not network.plain),
            plain_port=network.plain.port if network.plain else 0,
            is_ingress=network.mesh is not None,
            has_lanes=bool(network.lanes),
        )
        own = frozenset(_own_addresses(attached, network.id))
        part.forwards[name] = self._forwards[network.id].of(network, own)
        if network.is_preparing:
            part.forwards[name] = {ip: e._replace(via=Via.PLAIN) for ip, e in part.forwards[name].items()}
        if network.mesh is not None:
            part.filters[name] = _ingress_filters(attached, network.id, network.mesh)
        if network.encrypted:
            made = self._sas.setdefault(network.id, SaCache(self._pause)).of(node, network)
            part.sas = {sa.id: sa for sa in made}
            part.policies = {policy.id: policy for policy in policies(node, network)}
        return part, _Segment(network.subnets, mtu, route_mtu)

    def _add_egress(
        self, wanted: Layout, named: Mapping[str, DesiredSandbox], pool: EgressPool, mtu: int
    ) -> None:
        """Add the egress bridge to `wanted`, and an egress interface to each of these sandboxes."""
        others = {name: wanted.sandboxes[name] for name in named}
        if ipv6 := has_ipv6(chain.from_iterable(others.values())):
            mtu = max(mtu, MIN_TASK_MTU_V6)  # or the kernel would delete the IPv6 addresses
        bridge = gateway(pool.subnets, mtu, ipv6=ipv6)
        wanted.egress = replace(bridge, gated=True, vxlan_port=pool.vxlan_port) if pool.gated else bridge
        gateways = tuple(each.partition("/")[0] for each in wanted.egress.addresses)
        opened = {name for name, each in named.items() if uses_open_range(each)}
        for name, own in assign_addresses(others, pool, opened).items():
            wanted.sandboxes[name] = self._with_egress.of(name, named[name], others[name], own, gateways, mtu)

    def _balancers(self, desired: Desired, links: Mapping[str, tuple[Interface, ...]]) -> dict[str, Balancer]:
        """Return the load balancer of each sandbox that uses the resolver, by sandbox name.

        Sandboxes on the same networks share one tuple of virtual IPs.
        """
        virtuals = {each.id: each.virtuals for each in desired.networks}
        ingress = next((network_name(each.id) for each in desired.networks if each.mesh is not None), "")
        shared: dict[str, tuple[VirtualIp, ...]] = {}
        balancers = {}
        for sandbox in desired.sandboxes:
            name, ids = sandbox_name(sandbox.id), [each.network_id for each in sandbox.endpoints]
            if (key := " ".join(ids)) not in shared:
                shared[key] = self._virtuals.of(key, [virtuals.get(id_, ()) for id_ in ids])
            balancers[name] = self._balancer.of(name, sandbox, shared[key], links[name], ingress)
        self._virtuals.keep_only(shared)
        return balancers


def _concatenate(parts: Iterable[tuple[VirtualIp, ...]]) -> tuple[VirtualIp, ...]:
    return tuple(chain.from_iterable(parts))


def _return_path(sandbox: DesiredSandbox, links: Collection[Interface], ingress: str) -> ReturnPath | None:
    """Return the ports, interface and addresses with which a sandbox replies to the routing mesh's clients.

    Return None for the mesh sandbox itself, and for one that is not on the network named `ingress`.
    """
    for link in links:
        if link.network == ingress and not sandbox.is_mesh:
            egress = (cidr for each in links if each.network == EGRESS for cidr in each.addresses)
            return ReturnPath(sandbox.client_ports, link, tuple(each.partition("/")[0] for each in egress))
    return None


def _balancer(
    sandbox: DesiredSandbox, virtuals: tuple[VirtualIp, ...], links: Collection[Interface], ingress: str
) -> Balancer:
    return Balancer(virtuals, sandbox.ports, _return_path(sandbox, links, ingress))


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


def _with_egress(
    sandbox: DesiredSandbox,
    others: tuple[Interface, ...],
    addresses: tuple[str, ...],
    gateways: tuple[str, ...],
    mtu: int,
) -> tuple[Interface, ...]:
    """Return a sandbox's `others` interfaces, followed by its egress interface."""
    interface = Interface(EGRESS, addresses, egress_mac(addresses), mtu, gateways=gateways[: len(addresses)])
    if sandbox.foreign:
        # A runtime that holds a port forwards it itself if it provides the default route.
        ports = {e.target for e in sandbox.host_ports if e.protocol == "udp" and not e.is_held}
        interface = replace(interface, name=FOREIGN_EGRESS, udp_ports=tuple(sorted(ports)))
    return *others, interface


def _interfaces(sandbox: DesiredSandbox, segments: Iterable[_Segment | None]) -> tuple[Interface, ...]:
    """Return a sandbox's interfaces in order. One that is unplugged or on an unknown network has MTU 0."""
    joined = []
    for endpoint, segment in zip(sandbox.endpoints + sandbox.unplugged, segments, strict=True):
        name = network_name(endpoint.network_id)
        subnets, mtu, route_mtu = segment or _Segment((), 0, 0)
        own = {subnet_of(address) for address in endpoint.addresses}
        versions = {":" in each for each in own}
        routes = tuple(sorted({e for e in subnets if (":" in e) in versions} - own))
        if endpoint in sandbox.unplugged:
            mtu = route_mtu = 0
        interface = Interface(name, endpoint.addresses, endpoint.mac, mtu, routes, route_mtu=route_mtu)
        if sandbox.foreign:
            link = spare_name(endpoint.id or sandbox.id) if endpoint.is_spare else endpoint.interface
            interface = replace(interface, name=link, is_spare=endpoint.is_spare)
        joined.append(interface)
    return tuple(joined)


class _Forwards:
    """The forwarding entries of one network, recomputed only for the addresses that a change affects."""

    def __init__(self) -> None:
        self._claims = Index[Endpoint, str](lambda each: str(each.ip))
        self._entries: dict[str, Forward] = {}
        self._vteps: dict[str, str] = {}
        self._own: frozenset[str] = frozenset()
        self._subnets: tuple[str, ...] = ()

    def of(self, network: DesiredNetwork, own: frozenset[str]) -> dict[str, Forward]:
        """Return the forwarding entries for the network's remote endpoints, by IP address.

        An IPv4 address implies an IPv6 one (endpoints.py). Skip endpoints on nodes that are not peers and so
        have no key, addresses outside the network, and endpoints that claim a local IP or MAC (`own`).
        """
        if network.subnets != self._subnets:
            self._claims.update(())
            self._entries, self._subnets = {}, network.subnets
        changed = self._claims.update(network.endpoints)
        vteps = {peer.node_id: peer.address for peer in network.peers}
        if vteps != self._vteps or own != self._own:
            nodes, local = dict(vteps.items() ^ self._vteps.items()), own ^ self._own
            changed |= {str(e.ip) for e in network.endpoints if e.node_id in nodes or e.mac in local}
            changed |= {each for each in local if self._claims[each]}
            self._vteps, self._own = vteps, own
        for ip in sorted(changed):
            if _is_within(ip, self._subnets):
                self._update(ip)
        return self._entries.copy()

    def _update(self, ip: str) -> None:
        ipv6 = next((each for each in _parsed(self._subnets) if isinstance(each, IPv6Network)), None)
        claims = [
            (e.node_id, e.mac)
            for e in self._claims[ip]
            if e.node_id in self._vteps and not self._own & {ip, e.mac}
        ]
        for address in (ip,) if ipv6 is None or ":" in ip else (ip, paired_ipv6(ip, ipv6)):
            if claims:
                node_id, mac = max(claims)
                self._entries[address] = Forward(address, mac, self._vteps[node_id])
            else:
                self._entries.pop(address, None)


@lru_cache(_CACHED_ADDRESSES)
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
