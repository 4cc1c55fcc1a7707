"""The audit event log: grouping, retention limits and eviction order.

Most changes produce an event, and few events are ever read. So an event is stored in a compact form of a few
hundred bytes, and its protobuf message, ten times as large, is built on demand.
"""

import marshal
from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, TypeAlias

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import (
    EVENT_SHARES,
    KEPT_ACCESSES,
    KEPT_EVENT_BYTES,
    KEPT_EXECUTIONS,
    KEPT_KEY_EVENTS,
    KEPT_NOTICES,
    KEPT_OTHER_EVENTS,
    KEPT_REFUSALS,
)
from swarmnet.core.store.key_reasons import KeyReason

Subject: TypeAlias = tuple[str, str, int]
"""The object that an event is about: (id, name, key epoch)."""


NOTICES: Final = frozenset({"repair", "path"})
"""Actions of events that nodes report about themselves."""
DUPLICATE: Final = "duplicate"
OUTDATED: Final = "outdated"
"""Actions of node events. DUPLICATE: another host has the same identity. OUTDATED: a manager runs on an old
copy of its state directory.
"""
LOCAL_RESTART: Final = "local-restart"
EXEC: Final = "exec"
PORT_FORWARD: Final = "port-forward"
CREDENTIALS_RENEW: Final = "credentials-renew"
_MANAGERS_REASONS: Final[frozenset[str]] = frozenset(
    {
        KeyReason.SCHEDULED,
        KeyReason.REQUESTED,
        KeyReason.SWARM_CREATED,
        KeyReason.SWARM_RECOVERED,
        KeyReason.NETWORK_CREATED,
        KeyReason.NETWORK_REMOVED,
        KeyReason.NODE_JOINED,
        KeyReason.NODE_REMOVED,
        KeyReason.NODE_PROMOTED,
        KeyReason.NODE_DEMOTED,
        KeyReason.NODE_DRAINED_BY_FORCE,
    }
)
"""Reasons of key events that no worker can cause."""
_ROTATIONS: Final = "rotations"
"""The source shared by all rotations that workers cause, since their events do not name the worker."""


class Facts(NamedTuple):
    """The contents of an audit event, without its id and time."""

    type: types.EventType.ValueType
    action: str
    nodes: tuple[str, ...]
    reason: str
    attributes: tuple[tuple[str, str], ...]
    subjects: list[Subject]


_GroupKey: TypeAlias = tuple[
    types.EventType.ValueType, str, tuple[str, ...], str, tuple[tuple[str, str], ...]
]
"""Facts without their subjects: the key by which events are grouped."""


class CollectedEvents:
    """Collects the audit events of one command, and merges those that differ only in their subjects."""

    def __init__(self) -> None:
        self._subjects: dict[_GroupKey, list[Subject]] = {}

    def add(
        self,
        type_: types.EventType.ValueType,
        action: str,
        subject: Subject,
        nodes: Iterable[str] = (),
        reason: str = "",
        **attributes: str,
    ) -> None:
        pairs = tuple(sorted(attributes.items())) if attributes else ()
        stored = reason.value if isinstance(reason, KeyReason) else reason  # marshal refuses an enum
        group = (type_, action, tuple(sorted(nodes)) if nodes else (), stored, pairs)
        self._subjects.setdefault(group, []).append(subject)

    def facts(self) -> list[Facts]:
        return [Facts(*group, subjects) for group, subjects in self._subjects.items()]


class LoggedEvent:
    """An audit event in compact form: event `number` of the command at Raft index `index`.

    `at` is (seconds, nanoseconds). `message`, if given, is kept as received, which preserves fields that a
    later release added.
    """

    def __init__(
        self, index: int, number: int, at: tuple[int, int], facts: Facts, message: types.Event | None = None
    ) -> None:
        self.index = index
        self.number = number
        self.size = _size_of(facts)
        self.category = _category_of(facts)
        self.source = _source_of(facts)
        self._received = message is not None
        self._encoded = marshal.dumps((at, *facts)) if message is None else message.SerializeToString()

    def message(self) -> types.Event:
        """Build the event's protobuf message."""
        if self._received:
            return types.Event.FromString(self._encoded)
        fields = marshal.loads(self._encoded)  # noqa: S302 - it never leaves this process
        at, type_, action, nodes, reason, attributes, subjects = fields
        event = types.Event(
            type=type_, action=action, reason=reason, nodes=nodes, attributes=dict(attributes)
        )
        for id_, name, epoch in subjects:
            event.subjects.add(id=id_, name=name, epoch=epoch)
        stamp(event, self.index, self.number, Timestamp(seconds=at[0], nanos=at[1]))
        return event


def stamp(event: types.Event, index: int, number: int, at: Timestamp) -> None:
    """Set the event's id, version and times. Ids sort in event order, also as text."""
    event.meta.id, event.meta.version = f"{index:016x}{number:04x}", index
    event.meta.created_at.CopyFrom(at)
    event.meta.updated_at.CopyFrom(at)


def logged_event(event: types.Event) -> LoggedEvent:
    """Convert an event message that already has its id and times to a LoggedEvent."""
    facts = Facts(
        event.type,
        event.action,
        tuple(event.nodes),
        event.reason,
        tuple(event.attributes.items()),
        [(each.id, each.name, each.epoch) for each in event.subjects],
    )
    at = event.meta.created_at
    return LoggedEvent(event.meta.version, int(event.meta.id[-4:], 16), (at.seconds, at.nanos), facts, event)


def _size_of(facts: Facts) -> int:
    """Estimate an event's size in bytes. The result is the same on every manager, however it stores the
    event.
    """
    size = 64 + len(facts.reason)
    for node_id in facts.nodes:
        size += len(node_id)
    for key, value in facts.attributes:
        size += len(key) + len(value)
    for id_, name, _ in facts.subjects:
        size += len(id_) + len(name)
    return size


_CAPACITIES: Final[Mapping[str, int]] = {
    "keys": KEPT_KEY_EVENTS,
    "refusals": KEPT_REFUSALS,
    "notices": KEPT_NOTICES,
    "accesses": KEPT_ACCESSES,
    "executions": KEPT_EXECUTIONS,
    "connections": KEPT_EXECUTIONS,
    "others": KEPT_OTHER_EVENTS,
}
"""The number of events kept per category. Separate limits stop a flood of refusals, node notices or exec
calls from evicting other events, such as who took a backup.
"""


class _Share:
    """The audit events that one worker or client caused in one retention category, oldest first."""

    def __init__(self) -> None:
        self.events: deque[LoggedEvent] = deque()
        self.size = 0


class _Category:
    """The audit events of one retention category.

    Eviction depends only on the retained events, so a manager that starts from a snapshot evicts the same
    ones.
    """

    def __init__(self, name: str) -> None:
        self.events: OrderedDict[LoggedEvent, None] = OrderedDict()
        self._name = name
        self._size = 0
        self._shares: dict[str, _Share] = {}
        self._over_share: set[str] = set()

    def add(self, event: LoggedEvent) -> None:
        self.events[event] = None
        self._size += event.size
        if (share := self._shares.get(event.source)) is None:
            share = self._shares[event.source] = _Share()
        share.events.append(event)
        share.size += event.size
        if event.source and self._exceeds(share):
            self._over_share.add(event.source)

    def is_overfull(self) -> bool:
        return len(self.events) > _CAPACITIES[self._name] or self._size > KEPT_EVENT_BYTES

    def drop(self) -> LoggedEvent:
        """Pop the oldest audit event of a worker or client over its quota, or else the oldest."""
        source = min(self._over_share) if self._over_share else next(iter(self.events)).source
        share = self._shares[source]
        event = share.events.popleft()
        del self.events[event]
        self._size -= event.size
        share.size -= event.size
        if source and not self._exceeds(share):
            self._over_share.discard(source)
        if not share.events:
            del self._shares[source]
        return event

    def _exceeds(self, share: _Share) -> bool:
        too_many = len(share.events) * EVENT_SHARES > _CAPACITIES[self._name]
        return too_many or share.size * EVENT_SHARES > KEPT_EVENT_BYTES


class EventLog:
    """The retained audit events. A full category evicts its oldest, starting with any worker or client that
    exceeds its share.
    """

    def __init__(self) -> None:
        self._categories = {name: _Category(name) for name in _CAPACITIES}
        self.begins = 0
        """All events after this Raft index are kept."""

    def add(self, event: LoggedEvent) -> None:
        category = self._categories[event.category]
        category.add(event)
        while category.is_overfull():
            self.begins = max(self.begins, category.drop().index)

    def all(self) -> list[LoggedEvent]:
        """Return all retained events, oldest first."""
        found = [each for category in self._categories.values() for each in category.events]
        return sorted(found, key=lambda each: (each.index, each.number))


def _source_of(facts: Facts) -> str:
    """Return the worker or client whose quota an audit event counts against, or "" if none can provoke it."""
    subject = facts.subjects[0][0] if facts.subjects else ""
    node = facts.nodes[0] if facts.nodes else ""
    if facts.type == types.EVENT_TYPE_SWARM:
        return subject if facts.action == CREDENTIALS_RENEW else ""
    if facts.type == types.EVENT_TYPE_NODE:
        by_operator = any(key in ("availability.new", "role.new") for key, _ in facts.attributes)
        return "" if by_operator or facts.action in ("create", "remove") else node or subject
    if facts.type != types.EVENT_TYPE_KEY:
        return node if facts.type == types.EVENT_TYPE_NETWORK else ""
    if facts.action == "refuse":
        return node or dict(facts.attributes).get("address", "")
    if facts.reason in _MANAGERS_REASONS:
        return ""
    names_worker = facts.action in ("withdraw", "fence") or facts.reason == KeyReason.TASK_ASSIGNED
    return node if names_worker else _ROTATIONS


def _category_of(facts: Facts) -> str:
    if facts.type == types.EVENT_TYPE_NODE and (facts.action in NOTICES or facts.action == LOCAL_RESTART):
        return "notices"
    if facts.type == types.EVENT_TYPE_SWARM:
        return {EXEC: "executions", PORT_FORWARD: "connections"}.get(facts.action, "accesses")
    if facts.type != types.EVENT_TYPE_KEY:
        return "others"
    return "refusals" if facts.action == "refuse" else "keys"
