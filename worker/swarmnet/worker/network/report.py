"""Reports of how much of the desired state the kernel has. Key acknowledgements are based on them."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType

from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    Peer,
    network_name,
    sandbox_name,
    tunnel_name,
)
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.datapath.xfrm import (
    SaId,
    guards,
    has_fallback,
    inbound_id,
    lane_policies,
    outbound_id,
    peer_policy,
)
from swarmnet.core.network.keys.derivation import spi


@dataclass(frozen=True, slots=True)
class NetworkReport:
    """The state of one network on this node. `error` is empty if it is set up as desired.

    `installed` lists the epochs whose SAs are all present. `sending` is the epoch that all policies use, or
    0. `exhausted` means that the current key should be rotated. `absent` means that `error` keeps the
    network's devices from existing, so that it has no traffic here. `unserved` has the error of each peer
    whose tunnel alone has failed. `step` and `obstacle` are as in ScopeReport.
    """

    installed: tuple[int, ...] = ()
    sending: int = 0
    error: str = ""
    exhausted: bool = False
    absent: bool = False
    unserved: Mapping[Peer, str] = field(default_factory=dict)
    step: int = 0
    obstacle: str = ""


@dataclass(frozen=True, slots=True)
class Report:
    """The result of applying or reconciling the desired state.

    networks      the state of each network, by ID
    sandboxes     the error of each sandbox that is not set up as desired, by ID
    disconnected  the IDs of those among them that lack an interface on one of their networks
    lost          the IDs of those among them that cannot be connected again, because their namespace is gone
    repairs       a summary of repaired drift, by network ID; "" for drift of no network
    unpublished   the error of each connected sandbox whose ports are not published, by ID
    egress        the egress addresses of each sandbox, by ID
    gateway       the IPv4 address of the egress bridge, if it exists
    lost_keys     the IDs of the networks whose traffic waits for a key rotation, because SAs were lost
    conflicts     a summary of new conflicts over published ports, which are already logged
    balanced      the IP versions whose virtual IPs are translated; None if the pass did not get that far
    namespaces    the names of all networks in the kernel, desired or not; None if they are unknown
    """

    networks: dict[str, NetworkReport] = field(default_factory=dict)
    sandboxes: dict[str, str] = field(default_factory=dict)
    repairs: dict[str, str] = field(default_factory=dict)
    unpublished: Mapping[str, str] = field(default_factory=dict)
    egress: dict[str, tuple[str, ...]] = field(default_factory=dict)
    lost_keys: frozenset[str] = frozenset()
    conflicts: str = ""
    balanced: frozenset[int] | None = field(default=None, compare=False)
    gateway: str = ""
    disconnected: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    namespaces: frozenset[str] | None = field(default=None, compare=False)

    def gateway_of(self, sandbox_id: str) -> str:
        """Return the address at which a sandbox reaches this host, or "" if it has no egress."""
        return self.gateway if sandbox_id in self.egress else ""


def installed(desired: Desired, network: DesiredNetwork, wanted: Layout, actual: Layout) -> tuple[int, ...]:
    """Return the key epochs whose SAs are installed for every peer; if unencrypted, all live epochs."""
    if network_name(network.id) not in actual.networks:
        return ()
    if not network.encrypted:
        return network.epochs.numbers()
    if any(actual.policies.get(guard.id) != guard for guard in guards(desired, network)):
        return ()

    def is_installed(id_: SaId) -> bool:
        return id_ in wanted.sas and actual.sas.get(id_) == wanted.sas[id_]

    def is_complete(peer: Peer, number: int) -> bool:
        ids = [inbound_id(desired, network, peer, number), outbound_id(desired, network, peer, number)]
        if has_fallback(desired, network, peer, number):
            ids += [each.twin() for each in ids]
        for index in network.lanes:
            ids += [id_of(desired, network, peer, number, index) for id_of in (inbound_id, outbound_id)]
        return all(map(is_installed, ids))

    numbers = network.epochs.numbers()
    return tuple(number for number in numbers if all(is_complete(peer, number) for peer in network.peers))


def sending(desired: Desired, network: DesiredNetwork, actual: Layout, received: tuple[int, ...]) -> int:
    """Return the key epoch that encrypts this network's packets to all peers, or 0 if no single one does."""
    current = network.epochs.current
    if current is None or current.number not in received:
        return 0
    if not network.encrypted:
        return current.number
    by_spi = {
        spi(network.index, desired.node_index, number, fallback=fallback): number
        for fallback in (True, False)
        for number in received
    }
    by_spi |= {spi(index, desired.node_index, n): n for index in network.lanes for n in received}
    used = set()
    for peer in network.peers:
        policy = peer_policy(desired, network, peer)
        found = actual.policies.get(policy.id) if policy else None
        used.add(by_spi.get(found.spi, 0) if found else 0)
        if policy and network.lanes:
            lanes = (actual.policies.get(each.id) for each in lane_policies(desired, network, policy))
            used.update(by_spi.get(each.spi, 0) for each in lanes if each)
    return used.pop() if len(used) == 1 else (0 if used else current.number)


def report(
    desired: Desired,
    wanted: Layout,
    actual: Layout,
    failures: Mapping[str, str],
    exhausted: frozenset[str],
    *,
    obstacles: Mapping[str, str] = MappingProxyType({}),
) -> dict[str, NetworkReport]:
    """Return each network's installed key epochs and error, by network ID.

    `failures` is keyed by namespace name. `exhausted` has the IDs of the networks that need a new key,
    and `obstacles` is keyed by ID too.
    """
    reports, behind = {}, _behind(wanted, actual) if failures else set()
    for network in desired.networks:
        name = network_name(network.id)
        tunnels = ((each, tunnel_name(name, each.address)) for each in network.peers if failures)
        unserved = {peer: failures[tunnel] for peer, tunnel in tunnels if tunnel in failures}
        served = _without_cut_peers(desired, network, unserved, wanted, actual) if unserved else network
        received = installed(desired, served, wanted, actual)
        reports[network.id] = NetworkReport(
            received,
            sending(desired, served, actual, received),
            failures.get(name, ""),
            network.id in exhausted,
            name in failures and name not in actual.networks,
            unserved,
            0 if name in behind else network.step,
            obstacles.get(network.id, ""),
        )
    return reports


def _behind(wanted: Layout, actual: Layout) -> set[str]:
    """Return the names of the networks whose existing devices or MTUs are not as wanted.

    Other failures must not hold up a change of the network.
    """
    behind = {
        name
        for name, links in actual.networks.items()
        if links != wanted.networks.get(name)
        or (links.plain_port and actual.forwards[name] != wanted.forwards[name])
    }
    for name, interfaces in wanted.sandboxes.items():
        mtus = {each.network: (each.mtu, each.route_mtu) for each in interfaces}
        present = (each for each in actual.sandboxes.get(name, ()) if each.mtu and each.network in mtus)
        behind.update(each.network for each in present if (each.mtu, each.route_mtu) != mtus[each.network])
    return behind


def _without_cut_peers(
    desired: Desired, network: DesiredNetwork, failed: Iterable[Peer], wanted: Layout, actual: Layout
) -> DesiredNetwork:
    """Omit the `failed` peers that lack the current key's SAs: they have no traffic to wait for."""
    current = network.epochs.current
    cut = {
        peer
        for peer in failed
        if current
        and current.number not in installed(desired, replace(network, peers=(peer,)), wanted, actual)
    }
    return replace(network, peers=tuple(each for each in network.peers if each not in cut))


def disconnected(sandboxes: Iterable[DesiredSandbox], actual: Layout) -> frozenset[str]:
    """Return the IDs of the sandboxes that lack an interface on one of their networks."""
    return frozenset(
        sandbox.id
        for sandbox in sandboxes
        if {network_name(each.network_id) for each in sandbox.endpoints}
        - {each.network for each in actual.sandboxes.get(sandbox_name(sandbox.id), ())}
    )


def all_failed(desired: Desired, reason: str) -> Report:
    """Return a report in which every network and sandbox has failed for the same reason."""
    return Report(
        {each.id: NetworkReport(error=reason) for each in desired.networks},
        {each.id: reason for each in desired.sandboxes if each.endpoints or each.egress},
    )
