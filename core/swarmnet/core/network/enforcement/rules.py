"""A network's policy as a worker receives it, and its rules as keys for hash lookups.

The kernel knows a service by its identity: a number derived from its name. A port range becomes a few aligned
blocks, so a packet costs one lookup for each block size in use, however many rules there are.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple
from zlib import crc32

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import NO_SERVICE, service_mark
from swarmnet.core.network.policy import (
    ANY_SERVICE,
    ATTACHED,
    UNKNOWN,
    Mode,
    attached_rules,
    mode_of,
    port_range,
    rules_on,
)

UNKNOWN_IDENTITY: Final = 0
ATTACHED_IDENTITY: Final = 1
ALL_PORTS: Final = 16
BLOCK_BITS: Final = (0, ALL_PORTS, 4, 8, 12)
"""The sizes of port blocks as powers of two, the most common first."""
IP_PROTOCOLS: Final = {
    6: types.RULE_PROTOCOL_TCP,
    17: types.RULE_PROTOCOL_UDP,
    1: types.RULE_PROTOCOL_ICMP,
    58: types.RULE_PROTOCOL_ICMP,
}


@dataclass(frozen=True, slots=True)
class NetworkPolicy:
    """The policy of a network in learn or enforce mode."""

    mode: Mode
    network_name: str
    services: tuple[bytes, ...]
    """Serialized NetworkService messages. They compare quickly, and keep no assignment's keys in memory."""
    peer_marks: Mapping[str, frozenset[str]]
    """The marks (`service_mark`) of the services that each other node runs now, by node ID."""


def policy_of(assigned: dispatcher.AssignedNetwork) -> NetworkPolicy | None:
    """Return an assigned network's policy, or None if it is off."""
    if (mode := mode_of(assigned.network.options)) is Mode.OFF:
        return None
    services = tuple(each.SerializeToString() for each in assigned.services)
    if rules := attached_rules(assigned.network):
        attached = dispatcher.NetworkService(id=NO_SERVICE, name=ATTACHED, allow_from=rules)
        services += (attached.SerializeToString(),)
    marks = {each.node_id: frozenset(each.service_marks) for each in assigned.peers}
    return NetworkPolicy(mode, assigned.network.name, services, marks)


class Key(NamedTuple):
    """Allowed connections between two identities, to the 2**`bits` ports from `port`.

    `source` is None for any service. `protocol` is an IP protocol number. A key without `bits` only says that
    some rule connects the two.
    """

    source: int | None
    destination: int
    bits: int | None = None
    protocol: int = 0
    port: int = 0


@dataclass(frozen=True, slots=True)
class Rules:
    """A compiled policy: identities by service mark, names by identity, and the allowed connections."""

    identities: Mapping[str, int]
    names: Mapping[int, str]
    keys: frozenset[Key]

    def identity_of(self, endpoint_id: str) -> int:
        return self.identities.get(service_mark(endpoint_id), UNKNOWN_IDENTITY)

    def allows_ping(self, source_id: str, destination_id: str) -> bool:
        """Report whether one endpoint may send ICMP echo requests to another."""
        source, destination = self.identity_of(source_id), self.identity_of(destination_id)
        sources = (source, None) if source > ATTACHED_IDENTITY else (source,)
        return any(Key(each, destination, ALL_PORTS, 1) in self.keys for each in sources)


def compile_rules(policy: NetworkPolicy) -> Rules:
    """Compile a policy. A rule whose source is not on the network has no effect."""
    services = [dispatcher.NetworkService.FromString(each) for each in policy.services]
    names = _assign_identities(each.name for each in services)
    by_name = {name: identity for identity, name in names.items()}
    sources: dict[str, list[int | None]] = {ANY_SERVICE: [None]}
    for name in by_name.keys() - {UNKNOWN}:
        sources.setdefault(name.lower(), []).append(by_name[name])
    keys = frozenset(
        key
        for service in services
        for rule in rules_on(service.allow_from, policy.network_name)
        for source in sources.get(rule.source.lower(), ())
        for key in _keys(rule, source, by_name[service.name])
    )
    identities = {service_mark(each.id): by_name[each.name] for each in services}
    return Rules(identities | {NO_SERVICE: ATTACHED_IDENTITY}, names, keys)


def _assign_identities(service_names: Iterable[str]) -> dict[int, str]:
    """Return names by identity. A name keeps its identity across restarts, unless its hash collides."""
    names = {UNKNOWN_IDENTITY: UNKNOWN, ATTACHED_IDENTITY: ATTACHED}
    for name in sorted(set(service_names) - {ATTACHED}):
        identity = crc32(name.encode()) >> 1
        while identity in names:
            identity += 1
        names[identity] = name
    return names


def _keys(rule: types.AllowRule, source: int | None, destination: int) -> Iterator[Key]:
    yield Key(source, destination)
    for number, protocol in IP_PROTOCOLS.items():
        if rule.protocol in (types.RULE_PROTOCOL_ANY, protocol):
            for port, bits in port_blocks(*port_range(rule)):
                yield Key(source, destination, bits, number, port)


def port_blocks(first: int, last: int) -> Iterator[tuple[int, int]]:
    """Yield the first port and the size, as a power of two, of the aligned blocks that make up a range.

    >>> list(port_blocks(239, 512))
    [(239, 0), (240, 4), (256, 8), (512, 0)]
    """
    while first <= last:
        bits = max(
            each for each in BLOCK_BITS if first % (1 << each) == 0 and first + (1 << each) <= last + 1
        )
        yield first, bits
        first += 1 << bits
