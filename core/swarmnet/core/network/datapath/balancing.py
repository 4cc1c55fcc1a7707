"""Load balancing of virtual IPs and published ports, as configured in each sandbox.

A connection to a virtual IP is translated to one backend in the client's own namespace. So the backend sees
the client's real address, and the connection keeps its backend when the others change.

A published port is served by each node's routing mesh sandbox, which masquerades connections to a backend so
that replies return through it, unless the port keeps the client's address (return_path.py). It forwards no
connection that starts on the ingress network, because containers could use it to reach each other.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from swarmnet.core.differences import removed_and_added
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.interface import Interface

INGRESS_LINK: Final = "eth0"
"""The routing mesh sandbox's interface on the ingress network, which is its first network."""
_CACHED_CHANGES: Final = 64
_UDP: Final = 17


@dataclass(frozen=True, slots=True)
class VirtualIp:
    """A virtual IP. New connections go to a random one of `targets`, or are refused if there is none."""

    address: str
    targets: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class MeshPort:
    """A port published through the routing mesh. `protocol` is "tcp" or "udp".

    New connections to port `number` go to port `target` of a random one of `targets` with the same IP
    version.
    """

    protocol: str
    number: int
    target: int
    targets: tuple[str, ...]
    keep_client_address: bool = False

    def of_version(self, version: int) -> tuple[str, ...]:
        """Return the backend addresses that are of IP version `version`, 4 or 6."""
        return tuple(each for each in self.targets if (":" in each) == (version == 6))


@dataclass(frozen=True, slots=True)
class HostPort:
    """A mapping from port `number` of the host to port `target` of a sandbox.

    `host_ip` is an address or a subnet that limits the host's addresses; empty means all.
    """

    protocol: str
    number: int
    target: int
    host_ip: str = ""
    keep_client_address: bool = False
    allow_from: tuple[str, ...] = ()
    """The CIDRs of the clients that may connect; empty means all."""
    is_held: bool = False
    """True if the sandbox's runtime binds the port to reserve it, and may forward it too."""


class ReturnPath(NamedTuple):
    """The (protocol, port) pairs at which a sandbox behind the routing mesh sees clients' own addresses.

    `ingress` is its interface on the ingress network, and `egress` holds its egress addresses.
    """

    ports: frozenset[tuple[str, int]]
    ingress: Interface
    egress: tuple[str, ...]


class Balancer(NamedTuple):
    """A sandbox's load balancing configuration. Sandboxes on the same networks share `virtuals`."""

    virtuals: tuple[VirtualIp, ...] = ()
    ports: tuple[MeshPort, ...] = ()
    return_path: ReturnPath | None = None

    @property
    def has_return_path(self) -> bool:
        return self.return_path is not None and bool(self.return_path.ports)


@dataclass(frozen=True, eq=False)
class Change:
    """The virtual IPs and mesh ports in which two balancers differ. A modified one is in both fields."""

    removed: Balancer
    added: Balancer

    @cached_property
    def leaves_stale_flows(self) -> bool:
        """True if the change can make a UDP flow stale. Adding targets to a service that has some cannot."""
        old, new = _targets_by_frontend(self.removed), _targets_by_frontend(self.added)
        lost = any(frontend not in new or not targets <= new[frontend] for frontend, targets in old.items())
        return lost or any(targets and not old.get(frontend) for frontend, targets in new.items())

    @cached_property
    def withdrawn(self) -> frozenset[str]:
        """The backends that the changed frontends no longer use."""
        return backends_of(self.removed) - backends_of(self.added)

    @cached_property
    def gained(self) -> frozenset[str]:
        """The backends that a changed frontend did not have before."""
        return frozenset(target for _, target in _pairs(self.added) - _pairs(self.removed))

    @cached_property
    def newly_served(self) -> frozenset[str]:
        """The virtual IPs that get their first backend."""
        served = {each.address for each in self.removed.virtuals if each.targets}
        return frozenset(e.address for e in self.added.virtuals if e.targets and e.address not in served)

    @cached_property
    def affects_udp_ports(self) -> bool:
        return any(each.protocol == "udp" for each in self.removed.ports + self.added.ports)


class ChangeCache:
    """Recent changes between balancers, so that each is computed once for all sandboxes that share it."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, ...], tuple[Change, Balancer, Balancer]] = {}
        """Each entry holds its balancers, so that the ids in its key are not reused."""

    def between(self, before: Balancer, after: Balancer) -> Change:
        key = id(before.virtuals), id(before.ports), id(after.virtuals), id(after.ports)
        if key not in self._known:
            if len(self._known) >= _CACHED_CHANGES:
                del self._known[next(iter(self._known))]
            virtuals = removed_and_added(before.virtuals, after.virtuals)
            ports = removed_and_added(before.ports, after.ports)
            removed, added = (Balancer(tuple(v), tuple(p)) for v, p in zip(virtuals, ports, strict=True))
            self._known[key] = Change(removed, added), before, after
        return self._known[key][0]


def keep_positions(before: Sequence[str], targets: Collection[str]) -> tuple[str, ...]:
    """Order `targets` so that most keep their position in `before`, and so their element in the kernel.

    >>> keep_positions(("a", "b", "c", "d"), ("b", "c", "d"))
    ('d', 'b', 'c')
    """
    wanted = dict.fromkeys(targets)
    kept = {position: each for position, each in enumerate(before[: len(wanted)]) if each in wanted}
    placed = set(kept.values())
    others = (each for each in wanted if each not in placed)
    return tuple(kept.get(position) or next(others) for position in range(len(wanted)))


class RetiredBackend(NamedTuple):
    """The addresses of a backend that is known to be gone, and the frontends that led to it."""

    network_id: str
    addresses: frozenset[str]
    virtuals: frozenset[str]
    is_published: bool
    is_abrupt: bool
    """False if it was seen to stop in order, so that its host has most likely closed its connections."""


class Route(NamedTuple):
    """The address to which a flow was sent, and the one that it reaches. `protocol` is IP's number."""

    protocol: int
    frontend: str
    backend: str


class Flow(NamedTuple):
    """A UDP conntrack entry: sent to `destination`:`number`, answered from `reply_source`:`target`.

    The two are equal if the flow is not translated.
    """

    destination: str
    number: int
    reply_source: str
    target: int
    source_port: int = 0
    source: str = ""

    @property
    def route(self) -> Route:
        return Route(_UDP, self.destination, self.reply_source)


def backends_of(balancer: Balancer) -> frozenset[str]:
    lists = [each.targets for each in balancer.virtuals] + [each.targets for each in balancer.ports]
    return frozenset(target for each in lists for target in each)


def _pairs(balancer: Balancer) -> set[tuple[object, str]]:
    """Return each frontend with each of its backends."""
    pairs: set[tuple[object, str]] = {(e.address, to) for e in balancer.virtuals for to in e.targets}
    return pairs | {((e.protocol, e.number), to) for e in balancer.ports for to in e.targets}


def _targets_by_frontend(balancer: Balancer) -> Mapping[object, frozenset[str]]:
    targets_of: dict[object, frozenset[str]] = {
        each.address: frozenset(each.targets) for each in balancer.virtuals
    }
    for port in balancer.ports:
        if port.protocol == "udp":
            for version in (4, 6):
                frontend = port.number, port.target, port.keep_client_address, version
                targets_of[frontend] = frozenset(port.of_version(version))
    return targets_of


def stale_route_test(balancer: Balancer) -> Callable[[Route], bool]:
    """Return a predicate for the routes of translated UDP flows that a new flow cannot take."""
    virtuals = {each.address: each.targets for each in balancer.virtuals}
    of_ports = {target for each in balancer.ports if each.protocol == "udp" for target in each.targets}
    return lambda route: route.backend not in virtuals.get(route.frontend, of_ports)


def stale_flow_test(balancer: Balancer, before: Balancer) -> Callable[[Flow], bool]:
    """Return a predicate for UDP conntrack entries that point to a backend that `balancer` no longer has.

    An untranslated flow to a service without targets is not stale: it is refused, like new ones. A flow is
    also stale if its port keeps clients' addresses in only one of `before` and `balancer`.
    """
    virtuals = {each.address: each.targets for each in balancer.virtuals}
    own = balancer.return_path.egress if balancer.return_path is not None else ()
    opposite = {(each.protocol, each.number, not each.keep_client_address) for each in before.ports}
    switched = {
        each.number
        for each in balancer.ports
        if each.protocol == "udp" and ("udp", each.number, each.keep_client_address) in opposite
    }
    ports = {
        port.number: frozenset((target, port.target) for target in port.targets)
        for port in balancer.ports
        if port.protocol == "udp"
    }

    def is_stale(flow: Flow) -> bool:
        translated = flow.destination != flow.reply_source
        if (targets := virtuals.get(flow.destination)) is not None:
            return flow.reply_source not in targets if targets else translated
        if flow.number in switched:
            return True
        if (ends := ports.get(flow.number)) is not None:
            version = {end for end in ends if (":" in end[0]) == (":" in flow.destination)}
            return (flow.reply_source, flow.target) not in version if version else translated
        return translated and flow.reply_source not in (*own, RESOLVER_ADDRESS)

    return is_stale
