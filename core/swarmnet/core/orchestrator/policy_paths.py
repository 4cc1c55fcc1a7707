"""Verdicts for the paths that no network's policy covers: egress, published ports, and a task to itself."""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import PathVerdict
from swarmnet.api.v1.flows_pb2 import VERDICT_ALLOWED, VERDICT_DENIED, VERDICT_WOULD_DENY, Verdict
from swarmnet.core.network.access import Access, Reason
from swarmnet.core.network.datapath.egress import USUAL_SUBNET
from swarmnet.core.network.datapath.ports import host_subnet, is_published_on
from swarmnet.core.network.rules import egress_policy, policy, port_sources

_Protocol: TypeAlias = types.RuleProtocol.ValueType
_Decision = tuple[Verdict.ValueType, str]
_USUAL_ADDRESS: Final = str(ip_network(USUAL_SUBNET)[2])
_OWN_NODE: Final = f"there it counts as its sn-egress address, usually in {USUAL_SUBNET}"


class End(NamedTuple):
    """A service at one end of a connection. `hosts` are the addresses of the workers that run its tasks."""

    spec: types.ServiceSpec
    access: Access
    hosts: Sequence[Sequence[str]] = ()


def to_outside(source: End, wanted: types.EgressRule, vxlan_port: int) -> PathVerdict:
    """Judge a connection from a service to one port of an address or a name."""
    verdict, reason = _leave(source, [wanted.destination], wanted, vxlan_port)
    return PathVerdict(kind=PathVerdict.KIND_EGRESS, verdict=verdict, reason=reason)


def from_outside(client: str, destination: End, protocol: _Protocol, number: int) -> Iterator[PathVerdict]:
    """Judge a client's connection to the published port of this number, or else to those that target it."""
    ports, address = _ports(destination.spec, protocol), ip_address(client)
    for port in [e for e in ports if e.published == number] or [e for e in ports if e.target == number]:
        bound = host_subnet(port.host_ip) if port.host_ip else None
        if bound and (bound.version != address.version or (bound.is_loopback and not address.is_loopback)):
            yield _through(destination, port, VERDICT_DENIED, f"it is published only on {port.host_ip}")
        else:
            yield _through(destination, port, *_admit(destination, port, [client]))


def through_hosts(
    source: End, destination: End, protocol: _Protocol, target: int, *, hosts: Sequence[str], vxlan_port: int
) -> Iterator[PathVerdict]:
    """Judge a service's connection to each published port that leads to the `target` port.

    `hosts` are the workers' addresses. A task connects to one of them, and is masqueraded as another.
    """
    for port in (each for each in _ports(destination.spec, protocol) if each.target == target):
        if port.host_ip and host_subnet(port.host_ip).is_loopback:
            yield _through(destination, port, VERDICT_DENIED, f"it is published only on {port.host_ip}")
            continue
        entries = [each for each in hosts if is_published_on(port.host_ip, each)] or [port.host_ip]
        wanted = types.EgressRule(protocol=protocol, first_port=port.published)
        verdict, reason = _admit(destination, port, hosts)
        if verdict == VERDICT_ALLOWED:
            verdict, leaving = _leave(source, entries, wanted, vxlan_port)
            reason = f"{reason}, and {leaving}" if verdict == VERDICT_ALLOWED else leaving
            if verdict != VERDICT_DENIED and not _admits_own_tasks(port):
                reason += f". But it denies a task on the same node: {_OWN_NODE}"
        yield _through(destination, port, verdict, reason)


def at_host(
    source: End, leaving: PathVerdict, wanted: types.EgressRule, ends: Iterable[End], hosts: Sequence[str]
) -> Iterator[PathVerdict]:
    """Combine an egress verdict with the sources of each port published at the wanted worker's address.

    The source's tasks on that worker get a verdict of their own, if it differs.
    """
    if leaving.verdict == VERDICT_DENIED or not _is_at(wanted, hosts):
        return
    for end, port in ((e, port) for e in ends for port in _ports(e.spec, wanted.protocol)):
        if port.published == wanted.first_port and is_published_on(port.host_ip, wanted.destination):
            for verdict, reason in _admit_tasks(source, end, port, wanted, hosts):
                if verdict == VERDICT_ALLOWED:
                    yield _through(end, port, leaving.verdict, f"{reason}, and {leaving.reason}")
                else:
                    yield _through(end, port, verdict, reason)


def to_itself(spec: types.ServiceSpec) -> PathVerdict:
    """Judge a service's connection to its own name, if no rule allows it. A task always reaches itself."""
    if spec.replicas == 1:
        verdict, reason = VERDICT_ALLOWED, "its only task reaches itself, but a second task would need a rule"
    else:
        verdict, reason = VERDICT_DENIED, "only the calls that are balanced to the calling task connect"
    return PathVerdict(kind=PathVerdict.KIND_SELF, verdict=verdict, reason=reason)


def _leave(source: End, destinations: Iterable[str], wanted: types.EgressRule, vxlan_port: int) -> _Decision:
    """Explain whether a service may connect to the wanted port of any of the destinations."""
    name, to = (
        source.spec.name,
        partial(types.EgressRule, protocol=wanted.protocol, first_port=wanted.first_port),
    )
    decisions = [source.access.to_outside(to(destination=each), vxlan_port) for each in destinations]
    decision = next((each for each in decisions if each.rule is not None), decisions[0])
    if decision.rule is not None:
        return VERDICT_ALLOWED, f"{name} has the egress rule {egress_policy.format_rule(decision.rule)}"
    match decision.reason:
        case Reason.CLOSED:
            return VERDICT_DENIED, "link-local and metadata addresses and the swarm's ports are blocked"
        case Reason.INTERNAL:
            fix = "To allow it, add one that is not, with --network-add"
            return VERDICT_DENIED, f"all networks of {name} are internal. {fix}"
        case Reason.POLICY_OFF:
            return VERDICT_ALLOWED, f"the egress policy of {name} is off"
    return VERDICT_WOULD_DENY if decision.passes else VERDICT_DENIED, _missing_rule(source.spec, wanted)


def _missing_rule(source: types.ServiceSpec, wanted: types.EgressRule) -> str:
    reason = f"no egress rule of {source.name} matches"
    if not wanted.destination:
        return f"{reason} a worker's advertised address"
    rules = [each for each in source.allow_to if policy.covers(each, wanted.protocol, wanted.first_port)]
    is_name = not egress_policy.network_of(wanted.destination)
    if any(bool(egress_policy.network_of(each.destination)) == is_name for each in rules):
        reason += f", unless one covers its {'address' if is_name else 'name'}"
    command = (
        "swarmnet",
        "service",
        "update",
        "--allow-to-add",
        egress_policy.format_rule(wanted),
        source.name,
    )
    return f"{reason}. To allow it: {shlex.join(command)}"


def _is_at(wanted: types.EgressRule, addresses: Iterable[str]) -> bool:
    return any(egress_policy.selects(wanted, each) for each in addresses)


def _admit_tasks(
    source: End, publisher: End, port: types.PublishedPort, wanted: types.EgressRule, hosts: Sequence[str]
) -> list[_Decision]:
    """Decide whether a port at the wanted worker accepts the source's tasks on others, and those on it."""
    is_served = not publisher.hosts or any(_is_at(wanted, each) for each in publisher.hosts)
    if port.mode == types.PUBLISH_MODE_HOST and not is_served:
        return [(VERDICT_DENIED, f"it is in host mode, and {publisher.spec.name} has no task on that node")]
    others = [address for each in source.hosts if not _is_at(wanted, each) for address in each]
    remote, local = _admit(publisher, port, others or hosts), _admit(publisher, port, [_USUAL_ADDRESS])
    if remote[0] == local[0] or not any(_is_at(wanted, each) for each in source.hosts):
        return [remote]
    own = local[0], f"for a task on that node, {local[1]}: {_OWN_NODE}"
    return [(remote[0], f"for a task on another node, {remote[1]}"), own] if others else [own]


def _admits_own_tasks(port: types.PublishedPort) -> bool:
    return port_sources.admits(port.allow_from, _USUAL_ADDRESS)


def _admit(publisher: End, port: types.PublishedPort, clients: Iterable[str]) -> _Decision:
    """Decide whether a published port accepts any of these client addresses."""
    if not publisher.access.serves(port):
        return VERDICT_DENIED, f"it is in host mode, and all networks of {publisher.spec.name} are internal"
    if not port.allow_from:
        return VERDICT_ALLOWED, "it accepts any client"
    addresses = list(map(ip_address, clients))
    for subnet in map(ip_network, port.allow_from):
        if any(each in subnet for each in addresses):
            return VERDICT_ALLOWED, f"it accepts {subnet}"
    return VERDICT_DENIED, f"it accepts only {', '.join(port.allow_from)}"


def _ports(spec: types.ServiceSpec, protocol: _Protocol) -> list[types.PublishedPort]:
    if protocol == types.RULE_PROTOCOL_ICMP:
        return []
    is_udp = protocol == types.RULE_PROTOCOL_UDP
    return [each for each in spec.endpoint.ports if (each.protocol == types.PORT_PROTOCOL_UDP) == is_udp]


def _through(end: End, port: types.PublishedPort, verdict: Verdict.ValueType, reason: str) -> PathVerdict:
    kind = PathVerdict.KIND_PUBLISHED_PORT
    return PathVerdict(kind=kind, verdict=verdict, reason=reason, port=port, publisher=end.spec.name)
