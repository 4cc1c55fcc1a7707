"""Services' virtual addresses and published ports, as they are in tasks' network namespaces.

A connection to one is turned to one of the service's tasks where it begins, in the client's own namespace. So
the tasks see who it comes from, and it stays with its task whatever becomes of the rest.

A published port is answered by each node's own task of the routing mesh, in its namespace: connections to the
port go on to a task of the service, as if they were the mesh's own, so that the answers come back this way.
It forwards no connection that begins on the ingress network: tasks could use it to reach each other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, NamedTuple

INGRESS_LINK: Final = "eth0"
"""The interface of a mesh task on the ingress network, which is its first network."""


@dataclass(frozen=True, slots=True, order=True)
class VirtualIp:
    """New connections to `address` go to one of the `targets`, at random; without any they are refused."""

    address: str
    targets: tuple[str, ...]


@dataclass(frozen=True, slots=True, order=True)
class MeshPort:
    """New connections from outside to port `number` go to port `target` of one of the `targets`, at random:
    to one of the IP version that they come by.

    `protocol` is "tcp" or "udp".
    """

    protocol: str
    number: int
    target: int
    targets: tuple[str, ...]

    def of_version(self, version: int) -> tuple[str, ...]:
        """The targets that have such addresses."""
        return tuple(each for each in self.targets if (":" in each) == (version == 6))


@dataclass(frozen=True, slots=True)
class HostPort:
    """What comes to port `number` of the host goes to port `target` of the task that has it."""

    protocol: str
    number: int
    target: int


@dataclass(frozen=True, slots=True)
class Balancer:
    """All that a namespace does with connections. Of one that is there only the mark can be read."""

    mark: str
    virtuals: tuple[VirtualIp, ...] = field(default=(), compare=False)
    ports: tuple[MeshPort, ...] = field(default=(), compare=False)


def balancer(virtuals: Iterable[VirtualIp], ports: Iterable[MeshPort] = ()) -> Balancer:
    """A balancer whose mark is derived from these services and ports."""
    virtuals, ports = tuple(sorted(virtuals)), tuple(sorted(ports))
    said = [f"{each.address}={','.join(each.targets)}" for each in virtuals]
    said += [f"{p.protocol}{p.number}={','.join(p.targets)}:{p.target}" for p in ports]
    return Balancer(sha256(";".join(said).encode()).hexdigest()[:16], virtuals, ports)


class Flow(NamedTuple):
    """UDP as the kernel tracks it: sent to port `number` of `destination`, it is answered from port `target` of
    `reply_source`. The two are the same if nobody translates it."""

    destination: str
    number: int
    reply_source: str
    target: int


def leaves_stale_flows(before: Balancer, after: Balancer) -> bool:
    """Whether a UDP flow that was right with `before` can have a stale target with `after`. It cannot where
    tasks only came to others."""
    was, is_ = _ways(before), _ways(after)
    lost = any(way not in is_ or not targets <= is_[way] for way, targets in was.items())
    return lost or any(targets and not was.get(way) for way, targets in is_.items())


def _ways(balancer: Balancer) -> Mapping[object, frozenset[str]]:
    ways: dict[object, frozenset[str]] = {each.address: frozenset(each.targets) for each in balancer.virtuals}
    for port in balancer.ports:
        if port.protocol == "udp":
            for version in (4, 6):
                ways[port.number, port.target, version] = frozenset(port.of_version(version))
    return ways


def stale_flow_test(balancer: Balancer) -> Callable[[Flow], bool]:
    """Tells which flows in a namespace do not go where new ones go: something else was there when they began.

    Where there is no task at all, one that is not translated is right: it is refused as others are.
    """
    virtuals = {each.address: frozenset(each.targets) for each in balancer.virtuals}
    ports = {
        port.number: frozenset((target, port.target) for target in port.targets)
        for port in balancer.ports
        if port.protocol == "udp"
    }

    def is_stale(flow: Flow) -> bool:
        translated = flow.destination != flow.reply_source
        if (targets := virtuals.get(flow.destination)) is not None:
            return flow.reply_source not in targets if targets else translated
        if (ends := ports.get(flow.number)) is not None:
            version = {end for end in ends if (":" in end[0]) == (":" in flow.destination)}
            return (flow.reply_source, flow.target) not in version if version else translated
        return translated

    return is_stale
