"""Load balancing of virtual IPs and published ports, as configured in each sandbox.

A connection to a virtual IP is translated to one backend in the client's own namespace. So the backend sees
the client's real address, and the connection keeps its backend when the others change.

A published port is served by each node's routing mesh sandbox, which masquerades connections to a backend so
that replies return through it. It forwards no connection that starts on the ingress network, because
containers could use it to reach each other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, NamedTuple

INGRESS_LINK: Final = "eth0"
"""The routing mesh sandbox's interface on the ingress network, which is its first network."""


@dataclass(frozen=True, slots=True, order=True)
class VirtualIp:
    """A virtual IP. New connections go to a random one of `targets`, or are refused if there is none."""

    address: str
    targets: tuple[str, ...]


@dataclass(frozen=True, slots=True, order=True)
class MeshPort:
    """A port published through the routing mesh. `protocol` is "tcp" or "udp".

    New connections to port `number` go to port `target` of a random one of `targets` with the same IP
    version.
    """

    protocol: str
    number: int
    target: int
    targets: tuple[str, ...]

    def of_version(self, version: int) -> tuple[str, ...]:
        """Return the backend addresses that are of IP version `version`, 4 or 6."""
        return tuple(each for each in self.targets if (":" in each) == (version == 6))


@dataclass(frozen=True, slots=True)
class HostPort:
    """A mapping from port `number` of the host to port `target` of a sandbox."""

    protocol: str
    number: int
    target: int


@dataclass(frozen=True, slots=True)
class Balancer:
    """A sandbox's load balancing configuration. Only `mark`, its digest, can be read from the kernel."""

    mark: str
    virtuals: tuple[VirtualIp, ...] = field(default=(), compare=False)
    ports: tuple[MeshPort, ...] = field(default=(), compare=False)


def balancer(virtuals: Iterable[VirtualIp], ports: Iterable[MeshPort] = ()) -> Balancer:
    """Return the balancer for these virtual IPs and ports, with a digest of them as its mark."""
    virtuals, ports = tuple(sorted(virtuals)), tuple(sorted(ports))
    parts = [f"{each.address}={','.join(each.targets)}" for each in virtuals]
    parts += [f"{p.protocol}{p.number}={','.join(p.targets)}:{p.target}" for p in ports]
    return Balancer(sha256(";".join(parts).encode()).hexdigest()[:16], virtuals, ports)


class Flow(NamedTuple):
    """A UDP conntrack entry: sent to `destination`:`number`, answered from `reply_source`:`target`.

    The two are equal if the flow is not translated.
    """

    destination: str
    number: int
    reply_source: str
    target: int


def leaves_stale_flows(before: Balancer, after: Balancer) -> bool:
    """Report whether changing the balancer from `before` to `after` can make a UDP flow stale.

    Adding targets to a service that already has some cannot.
    """
    old, new = _targets_by_frontend(before), _targets_by_frontend(after)
    lost = any(frontend not in new or not targets <= new[frontend] for frontend, targets in old.items())
    return lost or any(targets and not old.get(frontend) for frontend, targets in new.items())


def _targets_by_frontend(balancer: Balancer) -> Mapping[object, frozenset[str]]:
    targets_of: dict[object, frozenset[str]] = {
        each.address: frozenset(each.targets) for each in balancer.virtuals
    }
    for port in balancer.ports:
        if port.protocol == "udp":
            for version in (4, 6):
                targets_of[port.number, port.target, version] = frozenset(port.of_version(version))
    return targets_of


def stale_flow_test(balancer: Balancer) -> Callable[[Flow], bool]:
    """Return a predicate for UDP conntrack entries that point to a backend that `balancer` no longer has.

    An untranslated flow to a service without targets is not stale: it is refused, like new ones.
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
