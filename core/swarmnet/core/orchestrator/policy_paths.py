"""Verdicts for the paths that no network's policy covers: egress, published ports, and a task to itself."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import PathVerdict
from swarmnet.api.v1.flows_pb2 import VERDICT_ALLOWED, VERDICT_DENIED, VERDICT_WOULD_DENY, Verdict
from swarmnet.core.network import egress_policy, policy
from swarmnet.core.network.datapath.ports import (
    DAEMON_PORTS,
    closed_vxlan_ports,
    host_subnet,
    is_published_on,
)
from swarmnet.core.network.firewall.egress import METADATA
from swarmnet.core.network.networks import has_open_egress
from swarmnet.core.orchestrator import service_egress

_Protocol: TypeAlias = types.RuleProtocol.ValueType
_Decision = tuple[Verdict.ValueType, str]
_EVERYWHERE: Final = ("0.0.0.0/0", "::/0")


def to_outside(
    source: types.ServiceSpec, networks: Sequence[types.Network], wanted: types.EgressRule, vxlan_port: int
) -> PathVerdict:
    """Judge a connection from a service, which is on `networks`, to one port of an address or a name."""
    if _is_blocked(wanted, networks, vxlan_port):
        verdict, reason = (
            VERDICT_DENIED,
            "link-local and metadata addresses and the swarm's ports are blocked",
        )
    else:
        # A name's addresses are unknown here, but a rule for all addresses includes them.
        anywhere = () if egress_policy.network_of(wanted.destination) else _EVERYWHERE
        verdict, reason = _leave(source, networks, [wanted.destination, *anywhere], wanted)
    return PathVerdict(kind=PathVerdict.KIND_EGRESS, verdict=verdict, reason=reason)


def from_outside(
    client: str, destination: types.ServiceSpec, protocol: _Protocol, number: int
) -> Iterator[PathVerdict]:
    """Judge a client's connection to the published port of this number, or else to those that target it."""
    ports, address = _ports(destination, protocol), ip_address(client)
    for port in [e for e in ports if e.published == number] or [e for e in ports if e.target == number]:
        bound = host_subnet(port.host_ip) if port.host_ip else None
        if bound and (bound.version != address.version or (bound.is_loopback and not address.is_loopback)):
            yield _through(port, VERDICT_DENIED, f"it is published only on {port.host_ip}")
        else:
            yield _through(port, *_admit(port, [client]))


def through_hosts(
    source: types.ServiceSpec,
    networks: Sequence[types.Network],
    destination: types.ServiceSpec,
    protocol: _Protocol,
    target: int,
    *,
    hosts: Sequence[str],
) -> Iterator[PathVerdict]:
    """Judge a service's connection to each published port that leads to the `target` port.

    `hosts` are the workers' addresses. A task connects to one of them, and is masqueraded as another.
    """
    for port in (each for each in _ports(destination, protocol) if each.target == target):
        if port.host_ip and host_subnet(port.host_ip).is_loopback:
            yield _through(port, VERDICT_DENIED, f"it is published only on {port.host_ip}")
            continue
        entries = [each for each in hosts if is_published_on(port.host_ip, each)] or [port.host_ip]
        wanted = types.EgressRule(protocol=protocol, first_port=port.published)
        verdict, reason = _admit(port, hosts)
        if verdict == VERDICT_ALLOWED:
            verdict, leaving = _leave(source, networks, entries, wanted)
            reason = f"{reason}, and {leaving}" if verdict == VERDICT_ALLOWED else leaving
        yield _through(port, verdict, reason)


def at_host(
    leaving: PathVerdict, wanted: types.EgressRule, specs: Iterable[types.ServiceSpec], hosts: Sequence[str]
) -> Iterator[PathVerdict]:
    """Combine an egress verdict with the sources of each port published at the wanted worker's address."""
    if leaving.verdict == VERDICT_DENIED or not any(egress_policy.selects(wanted, e) for e in hosts):
        return
    for port in (each for spec in specs for each in _ports(spec, wanted.protocol)):
        if port.published == wanted.first_port and is_published_on(port.host_ip, wanted.destination):
            verdict, reason = _admit(port, hosts)
            if verdict == VERDICT_ALLOWED:
                verdict, reason = leaving.verdict, f"{reason}, and {leaving.reason}"
            yield _through(port, verdict, reason)


def to_itself(spec: types.ServiceSpec) -> PathVerdict:
    """Judge a service's connection to its own name, if no rule allows it. A task always reaches itself."""
    if spec.replicas == 1:
        verdict, reason = VERDICT_ALLOWED, "its only task reaches itself, but a second task would need a rule"
    else:
        verdict, reason = VERDICT_DENIED, "only the calls that are balanced to the calling task connect"
    return PathVerdict(kind=PathVerdict.KIND_SELF, verdict=verdict, reason=reason)


def _leave(
    source: types.ServiceSpec,
    networks: Sequence[types.Network],
    destinations: Iterable[str],
    wanted: types.EgressRule,
) -> _Decision:
    """Decide whether a service may connect to the wanted port of any of the destinations."""
    name, mode = source.name, service_egress.mode_of(source)
    # An attached container can have its runtime's own route to the outside.
    if networks and all(each.internal for each in networks) and name != policy.ATTACHED:
        return VERDICT_DENIED, f"all networks of {name} are internal"
    if mode is policy.Mode.OFF:
        return VERDICT_ALLOWED, f"the egress policy of {name} is off"
    rules = [each for each in source.allow_to if policy.covers(each, wanted.protocol, wanted.first_port)]
    for destination in destinations:
        if rule := egress_policy.allowing_rule(rules, destination, wanted.protocol, wanted.first_port):
            return VERDICT_ALLOWED, f"{name} has the egress rule {egress_policy.format_rule(rule)}"
    reason = f"no egress rule of {name} matches"
    if wanted.destination:
        is_name = not egress_policy.network_of(wanted.destination)
        if any(bool(egress_policy.network_of(each.destination)) == is_name for each in rules):
            reason += f", unless one covers its {'address' if is_name else 'name'}"
        command = "swarmnet", "service", "update", "--allow-to-add", egress_policy.format_rule(wanted), name
        reason += f". To allow it: {shlex.join(command)}"
    else:
        reason += " a worker's advertised address"
    return VERDICT_DENIED if mode is policy.Mode.ENFORCE else VERDICT_WOULD_DENY, reason


def _is_blocked(wanted: types.EgressRule, networks: Iterable[types.Network], vxlan_port: int) -> bool:
    """Report whether the host's firewall closes a destination to tasks, whatever their rules."""
    protocol, port = policy.format_ports(wanted.protocol, 0), wanted.first_port
    if protocol == "udp" and port in closed_vxlan_ports(vxlan_port):
        return True
    if any(has_open_egress(each.options) for each in networks):
        return False
    address = egress_policy.network_of(wanted.destination)
    if address and (address.is_link_local or any(address[0] in ip_network(e) for e in METADATA)):
        return True
    return port in DAEMON_PORTS.get(protocol, ())


def _admit(port: types.PublishedPort, clients: Iterable[str]) -> _Decision:
    """Decide whether a published port accepts any of these client addresses."""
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


def _through(port: types.PublishedPort, verdict: Verdict.ValueType, reason: str) -> PathVerdict:
    return PathVerdict(kind=PathVerdict.KIND_PUBLISHED_PORT, verdict=verdict, reason=reason, port=port)
