"""A network's policy as a worker receives it, and its rules as keys for hash lookups.

The kernel knows a service by its identity: a number derived from its name. A port range becomes a few aligned
blocks, so a packet costs one lookup for each block size in use, however many rules there are.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeVar
from zlib import crc32

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.differences import removed_and_added
from swarmnet.core.ids import NO_SERVICE, service_mark
from swarmnet.core.network.rules.policy import (
    ANY_SERVICE,
    ATTACHED,
    UNKNOWN,
    Mode,
    attached_rules,
    mode_of,
    port_range,
    rules_on,
    source_stack,
    stack_source,
)

T = TypeVar("T")
PeerMarks = Mapping[str, frozenset[str]]
_Services = dict[str, dispatcher.NetworkService]

UNKNOWN_IDENTITY: Final = 0
ATTACHED_IDENTITY: Final = 1
_RESERVED: Final = {UNKNOWN_IDENTITY: UNKNOWN, ATTACHED_IDENTITY: ATTACHED}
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
    peer_marks: PeerMarks
    """The marks (`service_mark`) of the services that each other node runs now, by node ID."""


def changed_marks(before: PeerMarks, after: PeerMarks) -> set[str]:
    """Return the marks of the services that some node has started or stopped running."""
    changed, none = set[str](), frozenset[str]()
    for node in () if before is after else before.keys() | after.keys():
        changed |= before.get(node, none) ^ after.get(node, none)
    return changed


def policy_of(assigned: dispatcher.AssignedNetwork, services: tuple[bytes, ...]) -> NetworkPolicy | None:
    """Return an assigned network's policy, given its serialized services, or None if it is off."""
    if (mode := mode_of(assigned.network.options)) is Mode.OFF:
        return None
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


class Changes(NamedTuple):
    """The effect of a new policy: keys, and the marks of the services whose identity changed."""

    removed: frozenset[Key]
    added: frozenset[Key]
    marks: set[str]


class _Grant(NamedTuple):
    """A rule without its source."""

    destination: int
    protocol: int
    first_port: int
    last_port: int


class Rules:
    """A compiled policy: identities by service mark, names by identity, and the allowed connections.

    The keys are a join of rules and services on the selector, which is a rule's normalized source. An
    update joins only the rows that changed. A rule whose source is not on the network has no effect.
    """

    def __init__(self) -> None:
        self.identities = {NO_SERVICE: ATTACHED_IDENTITY}
        self.names = dict(_RESERVED)
        self.keys = Counter[Key]()
        """The number of rules that need each key."""
        self._encoded: tuple[bytes, ...] = ()
        self._services: dict[str, bytes] = {}
        self._has_collision = False
        self._sources: dict[str, set[int | None]] = {ANY_SERVICE: {None}, ATTACHED: {ATTACHED_IDENTITY}}
        self._grants: dict[str, set[_Grant]] = {}

    def identity_of(self, endpoint_id: str) -> int:
        return self.identities.get(service_mark(endpoint_id), UNKNOWN_IDENTITY)

    def allows_ping(self, source_id: str, destination_id: str) -> bool:
        """Report whether one endpoint may send ICMP echo requests to another."""
        return self.allows(self.identity_of(source_id), self.identity_of(destination_id), 1, 0)

    def allows(self, source: int, destination: int, protocol: int, port: int) -> bool:
        """Report whether one identity may connect to another's port. `protocol` is an IP protocol number."""
        return any(
            Key(each, destination, bits, protocol, port >> bits << bits) in self.keys
            for each in ((source, None) if source > ATTACHED_IDENTITY else (source,))
            for bits in BLOCK_BITS
        )

    def update(self, policy: NetworkPolicy) -> Changes:
        """Compile the services that differ from the previous policy, which was of the same network."""
        removed, added = map(set, removed_and_added(self._encoded, policy.services))
        self._encoded = policy.services
        old, new = _by_mark(removed - added), _by_mark(added - removed)
        moves = self._moves(old, new)
        displaced = _by_mark(self._services[mark] for mark in moves.keys() - old.keys() - new.keys())
        old_sources, old_grants = self._rows(old | displaced, policy.network_name)
        self._store(old | displaced, new | displaced, moves)
        sources, grants = self._rows(new | displaced, policy.network_name)
        lost = Counter(self._toggle(old_sources - sources, old_grants - grants))
        gained = Counter(self._toggle(sources - old_sources, grants - old_grants))
        added_keys = frozenset(key for key in gained if key not in self.keys)
        self.keys.update(gained)
        self.keys.subtract(lost)
        removed_keys = frozenset(key for key in lost if not self.keys[key])
        for key in removed_keys:
            del self.keys[key]
        return Changes(removed_keys, added_keys, set(moves))

    def _moves(self, old: _Services, new: _Services) -> dict[str, int]:
        """Return the identities that change, by mark. That of a removed service becomes unknown.

        They depend only on the present services, so a restarted worker can read what the kernel recorded.
        """
        before, after = ({(of[mark].name, mark) for mark in of.keys() - {NO_SERVICE}} for of in (old, new))
        if before == after:
            return {}
        wanted = {mark: _hash(name) for name, mark in after - before}
        if self._has_collision or len({e for e in wanted.values() if e not in self.names}) < len(wanted):
            known = {(self.names[each], mark) for mark, each in self.identities.items() if mark != NO_SERVICE}
            wanted = _assign_identities(services := known - before | after)
            self._has_collision = any(wanted[mark] != _hash(name) for name, mark in services)
        gone = {mark: UNKNOWN_IDENTITY for _, mark in before if mark not in new}
        return gone | {mark: each for mark, each in wanted.items() if each != self.identities.get(mark)}

    def _store(self, old: _Services, new: _Services, moves: Mapping[str, int]) -> None:
        identities = {mark: moves.get(mark) or self.identities[mark] for mark in new.keys() - {NO_SERVICE}}
        for mark in old.keys() - {NO_SERVICE}:
            del self._services[mark], self.names[self.identities.pop(mark)]
        for mark, identity in identities.items():
            self._services[mark] = new[mark].SerializeToString()
            self.identities[mark], self.names[identity] = identity, new[mark].name

    def _rows(self, of: _Services, network: str) -> tuple[set[tuple[str, int]], set[tuple[str, _Grant]]]:
        """Return the services as sources, and their rules, each with its selector."""
        sources, grants = set(), set()
        for mark, service in of.items():
            identity = self.identities[mark]
            if mark != NO_SERVICE:
                sources.add((service.name.lower(), identity))
            if service.stack:
                sources.add((stack_source(service.stack), identity))
            for rule in rules_on(service.allow_from, network):
                selector = rule.source if source_stack(rule.source) else rule.source.lower()
                grants.add((selector, _Grant(identity, rule.protocol, *port_range(rule))))
        return sources, grants

    def _toggle(self, sources: set[tuple[str, int]], grants: set[tuple[str, _Grant]]) -> Iterator[Key]:
        """Remove rows that are all present, or add rows that are all new. Yield the keys that they make."""
        for selector, identity in sources:
            _toggle_in(self._sources, selector, identity)
            for grant in self._grants.get(selector, ()):
                yield from _keys(identity, grant)
        for selector, grant in grants:
            _toggle_in(self._grants, selector, grant)
            for source in self._sources.get(selector, ()):
                yield from _keys(source, grant)


def compile_rules(policy: NetworkPolicy) -> Rules:
    rules = Rules()
    rules.update(policy)
    return rules


def _by_mark(encoded: Iterable[bytes]) -> _Services:
    return {service_mark(each.id): each for each in map(dispatcher.NetworkService.FromString, encoded)}


def _toggle_in(index: dict[str, set[T]], selector: str, item: T) -> None:
    index.setdefault(selector, set()).symmetric_difference_update({item})
    if not index[selector]:
        del index[selector]


def _hash(name: str) -> int:
    return crc32(name.encode()) >> 1


def _assign_identities(names_and_marks: Iterable[tuple[str, str]]) -> dict[str, int]:
    """Return distinct identities by mark, also for a removed service and its successor of the same name."""
    identities, taken = {}, set(_RESERVED)
    for name, mark in sorted(names_and_marks):
        identity = _hash(name)
        while identity in taken:
            identity += 1
        taken.add(identity)
        identities[mark] = identity
    return identities


def _keys(source: int | None, grant: _Grant) -> Iterator[Key]:
    yield Key(source, grant.destination)
    for number, protocol in IP_PROTOCOLS.items():
        if grant.protocol in (types.RULE_PROTOCOL_ANY, protocol):
            for port, bits in port_blocks(grant.first_port, grant.last_port):
                yield Key(source, grant.destination, bits, number, port)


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
