"""Planning of the kernel operations that turn the actual layout into the desired one, in a safe order.

    1. remove sandboxes, forwarding entries, networks        nothing uses what is removed next
    2. add guard policies, SAs, peer policies                a policy finds its SAs installed
       (first remove SAs that are several rotations old)     never more than three epochs
    3. add networks, forwarding entries, egress, sandboxes   a device finds its guards installed
    4. remove peer policies, SAs, guard policies, egress     an SA outlives the policy that names it

So a key rotation is make-before-break, within one plan and across several, and an interrupted plan never
leaves a VXLAN device without its two guard policies.

A fallback SA that is no longer wanted stays as long as its native SA. So it keeps its sequence numbers and
replay window for the next switch, and still decrypts for a peer that switches back later than this node.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TypeVar

from swarmnet.core.differences import changed_keys
from swarmnet.core.limits import MAX_LIVE_EPOCHS
from swarmnet.core.network.datapath.balancing import Balancer
from swarmnet.core.network.datapath.egress import Gateway
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.datapath.layout import VXLAN, Forward, Layout, NetworkLinks
from swarmnet.core.network.datapath.xfrm import Policy, Sa, SaId
from swarmnet.core.network.keys.derivation import split_spi

Key = TypeVar("Key")
Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class PutPolicy:
    """A step that adds an XFRM policy, or atomically replaces the one with the same selector."""

    policy: Policy


@dataclass(frozen=True, slots=True)
class DropPolicy:
    policy: Policy


@dataclass(frozen=True, slots=True)
class PutSa:
    """A step that adds an SA. If it `replaces` an SA with the same ID, that one is deleted first."""

    sa: Sa
    replaces: bool = False


@dataclass(frozen=True, slots=True)
class MoveSa:
    """A step that changes the peer's UDP port in an SA, which keeps its key, counter and replay window."""

    sa: Sa


@dataclass(frozen=True, slots=True)
class DropSa:
    sa: Sa


@dataclass(frozen=True, slots=True)
class BuildNetwork:
    """A step that creates a network's namespace, bridge and VXLAN device, some of which may exist."""

    network: str
    links: NetworkLinks


@dataclass(frozen=True, slots=True)
class ResizeNetwork:
    """A step that changes the MTU of a network's bridge and VXLAN device, and keeps their ports."""

    network: str
    links: NetworkLinks


@dataclass(frozen=True, slots=True)
class BindNetwork:
    """A step that changes in place whether a network's VXLAN device, or the plain one of two, is bound."""

    network: str
    links: NetworkLinks


@dataclass(frozen=True, slots=True)
class ChangeTunnels:
    """A step that adds or removes one of a network's two VXLAN devices, while the other carries traffic."""

    network: str
    links: NetworkLinks


@dataclass(frozen=True, slots=True)
class RemoveNetwork:
    network: str


@dataclass(frozen=True, slots=True)
class PutForward:
    network: str
    forward: Forward


@dataclass(frozen=True, slots=True)
class DropForward:
    network: str
    forward: Forward


@dataclass(frozen=True, slots=True)
class BuildEgress:
    """A step that creates or repairs the egress bridge."""

    gateway: Gateway


@dataclass(frozen=True, slots=True)
class RemoveEgress:
    pass


@dataclass(frozen=True, slots=True)
class BuildSandbox:
    """A step that creates a sandbox's namespace and interfaces.

    Existing interfaces are recreated, except in a foreign namespace.
    """

    sandbox: str
    interfaces: tuple[Interface, ...]


@dataclass(frozen=True, slots=True)
class ResizeSandbox:
    """A step that changes the MTUs of a sandbox's interfaces without breaking connections."""

    sandbox: str
    interfaces: tuple[Interface, ...]


@dataclass(frozen=True, slots=True)
class RemoveSandbox:
    """A step that deletes a sandbox's interfaces and unmounts its namespace."""

    sandbox: str
    interfaces: tuple[Interface, ...]


@dataclass(frozen=True, slots=True)
class Balance:
    """A step that installs or updates a sandbox's load balancer."""

    sandbox: str
    balancer: Balancer


@dataclass(frozen=True, slots=True)
class PutFilter:
    """A step that installs or atomically replaces the filter of a link of the ingress network."""

    network: str
    link: str
    code: bytes = field(repr=False)


Step = (
    PutPolicy
    | DropPolicy
    | PutSa
    | MoveSa
    | DropSa
    | BuildNetwork
    | ResizeNetwork
    | BindNetwork
    | ChangeTunnels
    | RemoveNetwork
    | PutForward
    | DropForward
    | BuildEgress
    | RemoveEgress
    | BuildSandbox
    | ResizeSandbox
    | RemoveSandbox
    | Balance
    | PutFilter
)


def plan(wanted: Layout, actual: Layout) -> list[Step]:
    """Return the ordered, idempotent steps that turn `actual` into `wanted`; none if they are equal."""
    gone = {id_: sa for id_, sa in _gone(wanted.sas, actual.sas) if not _is_kept(sa, wanted, actual)}
    outdated = _outdated_sas(wanted, actual, gone)
    return [
        *_clear(wanted, actual),
        *_secure(wanted, actual, outdated),
        *_connect(wanted, actual),
        *_retire(wanted, actual, [sa for id_, sa in gone.items() if id_ not in outdated]),
    ]


def _clear(wanted: Layout, actual: Layout) -> Iterator[Step]:
    for sandbox, interfaces in _gone(wanted.sandboxes, actual.sandboxes):
        yield RemoveSandbox(sandbox, interfaces)
    for network in wanted.networks.keys() & actual.forwards.keys():
        before, after = actual.forwards[network], wanted.forwards[network]
        for ip in changed_keys(before, after):
            if ip not in after or after[ip].mac != before[ip].mac:
                yield DropForward(network, before[ip])
    for network, _ in _gone(wanted.networks, actual.networks):
        yield RemoveNetwork(network)


def _secure(wanted: Layout, actual: Layout, outdated: Mapping[SaId, Sa]) -> Iterator[Step]:
    new = [policy for _, policy in _new(wanted.policies, actual.policies)]
    yield from (PutPolicy(policy) for policy in new if policy.guard)
    yield from (DropSa(sa) for sa in outdated.values())
    for id_, sa in _new(wanted.sas, actual.sas):
        old = actual.sas.get(id_)
        is_moved = old is not None and replace(old, peer_port=sa.peer_port) == sa
        yield MoveSa(sa) if is_moved else PutSa(sa, replaces=old is not None)
    yield from (PutPolicy(policy) for policy in new if not policy.guard)


def _connect(wanted: Layout, actual: Layout) -> Iterator[Step]:
    rebuilt = set()
    for network, links in _new(wanted.networks, actual.networks):
        old = actual.networks.get(network)
        if old is not None and replace(old, mtu=links.mtu, bound=links.bound) == links:
            if old.bound != links.bound:
                yield BindNetwork(network, links)
            if old.mtu != links.mtu:
                yield ResizeNetwork(network, links)
        else:
            rebuilt.add(network)
            is_kept = old is not None and _share_a_tunnel(old, links)
            yield ChangeTunnels(network, links) if is_kept else BuildNetwork(network, links)
    # Before the forwarding entries, which admit frames from a new mesh sandbox.
    yield from (step for step in _filters(wanted, actual, rebuilt) if step.link == VXLAN)
    for network, after in wanted.forwards.items():
        before = {} if network in rebuilt else actual.forwards.get(network, {})
        yield from (PutForward(network, forward) for _, forward in _new(after, before))
    if wanted.egress is not None and wanted.egress != actual.egress:
        yield BuildEgress(wanted.egress)
    for sandbox, interfaces in _new(wanted.sandboxes, actual.sandboxes):
        if sandbox in actual.sandboxes and _only_mtu_differs(actual.sandboxes[sandbox], interfaces):
            yield ResizeSandbox(sandbox, interfaces)
        else:
            rebuilt.add(sandbox)
            yield BuildSandbox(sandbox, interfaces)
    yield from (step for step in _filters(wanted, actual, rebuilt) if step.link != VXLAN)
    # A rebuilt interface has lost the routes of its balancer's return path.
    kept = {sandbox: each for sandbox, each in actual.balancers.items() if sandbox not in rebuilt}
    yield from (Balance(sandbox, each) for sandbox, each in _new(wanted.balancers, kept))


def _share_a_tunnel(one: NetworkLinks, other: NetworkLinks) -> bool:
    """Report whether either network has two VXLAN devices, and the other has one of them."""
    shared = {one.port, one.plain_port} & {other.port, other.plain_port} - {0}
    return bool((one.plain_port or other.plain_port) and shared) and (one.vni, one.local) == (
        other.vni,
        other.local,
    )


def _filters(wanted: Layout, actual: Layout, rebuilt: Collection[str]) -> Iterator[PutFilter]:
    """Yield steps that install the BPF filters that differ from the kernel's, or whose link was `rebuilt`."""
    for network, filters in wanted.filters.items():
        present = actual.filters.get(network, {})
        for link, code in filters.items():
            if (network if link == VXLAN else link) in rebuilt or present.get(link) != code:
                yield PutFilter(network, link, code)


def _only_mtu_differs(before: tuple[Interface, ...], after: tuple[Interface, ...]) -> bool:
    """Report whether two lists of interfaces are connected, and differ only in their MTUs."""
    return len(before) == len(after) and all(
        old.mtu and new.mtu and replace(old, mtu=new.mtu, route_mtu=new.route_mtu) == new
        for old, new in zip(before, after, strict=True)
    )


def _retire(wanted: Layout, actual: Layout, sas: Collection[Sa]) -> Iterator[Step]:
    old = [policy for _, policy in _gone(wanted.policies, actual.policies)]
    yield from (DropPolicy(policy) for policy in old if not policy.guard)
    yield from (DropSa(sa) for sa in sas)
    yield from (DropPolicy(policy) for policy in old if policy.guard)
    if actual.egress is not None and wanted.egress is None:
        yield RemoveEgress()


def _is_kept(sa: Sa, wanted: Layout, actual: Layout) -> bool:
    """Report whether an unwanted SA is the intact fallback SA of a native SA that stays as it is."""
    native = wanted.sas.get(sa.id.twin()) if sa.fallback and sa.fingerprint else None
    return native is not None and actual.sas.get(native.id) == native


def _outdated_sas(wanted: Layout, actual: Layout, gone: Mapping[SaId, Sa]) -> dict[SaId, Sa]:
    """Return the obsolete SAs that would give a network more than three epochs together with the new ones.

    Up-to-date peers have dropped them already, so removing them early loses no packet. The fallback SA of a
    replaced native SA is among them, because the plan after an interruption would keep it.
    """
    if not gone:
        return {}
    epochs: dict[int, set[int]] = defaultdict(set)
    for sa in (*wanted.sas.values(), *gone.values()):
        if not sa.fallback:
            epochs[sa.reqid].add(split_spi(sa.spi)[2])
    return {
        id_: sa
        for id_, sa in gone.items()
        if len(epochs[sa.reqid]) > MAX_LIVE_EPOCHS or (sa.fallback and id_.twin() in wanted.sas)
    }


def _gone(wanted: Mapping[Key, Value], actual: Mapping[Key, Value]) -> list[tuple[Key, Value]]:
    return [(key, value) for key, value in actual.items() if key not in wanted]


def _new(wanted: Mapping[Key, Value], actual: Mapping[Key, Value]) -> list[tuple[Key, Value]]:
    """Return the items of `wanted` that are missing from `actual` or differ there."""
    return [(key, wanted[key]) for key in changed_keys(wanted, actual)]
