"""The replicated state: typed tables, and the transactions and commands that change them.

A transaction reads the tables and collects changes. What it read becomes the preconditions of a command,
which goes through the Raft log. A command is applied atomically, and only if its preconditions still hold
(optimistic concurrency). conflicts.py adds preconditions on the absence of objects.

Stored messages are replaced, never modified. So a reader may keep one, and a snapshot is a shallow copy.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol, TypeVar, cast

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import LaterRelease
from swarmnet.core.store.conflicts import CONFLICTS, ConflictKeys, changed_rows, is_row, row_of
from swarmnet.core.store.events import EventLog, Facts, LoggedEvent, logged_event, stamp
from swarmnet.core.store.history import History
from swarmnet.core.store.objects import (
    NAMES,
    TABLES,
    WATCHABLE,
    Applied,
    Event,
    M,
    Object,
    Rejected,
    Written,
    copy_of,
    event_as_change,
)
from swarmnet.core.store.requests import AppliedRequests
from swarmnet.core.store.secrecy import SECRET_KINDS, secrets_in

__all__ = [
    "TABLES",
    "WATCHABLE",
    "Applied",
    "Event",
    "M",
    "Object",
    "Rejected",
    "Schema",
    "State",
    "Transaction",
    "Written",
    "event_as_change",
]

T = TypeVar("T")
_ROWS_PER_PART: Final = 100
"""Rows in one part of a snapshot: whoever encodes it holds up the event loop for as long as a part takes."""


class Auditor(Protocol):
    """Derives the audit events of one Raft command."""

    def facts(self, changes: Sequence[Event]) -> list[Facts]: ...


@dataclass(frozen=True)
class Schema:
    """The parts of the state that higher layers define. core/schema.py assembles them."""

    indexes: Mapping[type[Any], Mapping[str, Callable[[Any, Any, Any], None]]]
    """For each index class and table, the function `(index, old, new)` that applies a change of an object."""
    conflict_keys: Mapping[str, ConflictKeys]
    """For each table, the conflict keys that a write adds to (conflicts.py). Unique names need no entry."""
    audit: Callable[[State, Sequence[Written]], Auditor]
    """Called with a command's writes before they are applied."""
    saved: Mapping[str, type[Any]] = field(default_factory=dict)
    """The indexes with state that the objects do not imply, by their name in a snapshot.

    Each has `freeze()`, which returns an encoder, and `restore(encoded)`, which runs after all objects.
    """


class State:
    """The tables of the replicated state. `apply` is deterministic and does not raise for a valid command."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        self._clear()

    def _clear(self) -> None:
        self._tables: dict[str, dict[str, Object]] = {name: {} for name in TABLES.values() if name != "event"}
        self._named: dict[str, dict[str, dict[str, Object]]] = {table: {} for table in NAMES}
        self._versions: dict[str, int] = dict.fromkeys(TABLES.values(), 0)
        self._requests = AppliedRequests()
        self._event_log = EventLog()
        self._rows: dict[str, int] = {}
        """Versions of the conflict rows (conflicts.py)."""
        self._indexes: dict[type[Any], Any] = {}
        self._updaters: dict[str, list[tuple[Callable[[Any, Any, Any], None], Any]]] = {
            name: [] for name in self._tables
        }
        for kind, updaters in self.schema.indexes.items():
            self._indexes[kind] = kind()
            for table, update in updaters.items():
                self._updaters[table].append((update, self._indexes[kind]))
        self.history = History(WATCHABLE)
        self.index = 0
        self.erased_index = 0
        """The Raft index of the last command that removed a secret value from the state."""

    def get(self, kind: type[M], id_: str) -> M | None:
        return cast("M | None", self._tables[TABLES[kind]].get(id_))

    def get_index(self, kind: type[T]) -> T:
        """Return the state's secondary index of type `kind`. `restore` replaces it with a new instance."""
        return cast("T", self._indexes[kind])

    def stored(self, table: str, id_: str) -> Object | None:
        return self._tables[table].get(id_)

    def peek(self, kind: type[M], id_: str) -> M | None:
        """Return the object, like `get`. This lets a State stand in for a Transaction in read-only code."""
        return self.get(kind, id_)

    def all(self, kind: type[M]) -> Iterable[M]:
        """Return all objects of a kind, oldest first. Unlike `get`, this also works for audit events."""
        if kind is types.Event:
            return cast("Iterable[M]", (each.message() for each in self._event_log.all()))
        return cast("Iterable[M]", self._tables[TABLES[kind]].values())

    def ids(self, kind: type[Object]) -> list[str]:
        """Return the ids of all objects of a kind, other than audit events, without reading the objects."""
        return list(self._tables[TABLES[kind]])

    def events_since(self, index: int) -> list[Event] | None:
        """Return the audit events after a Raft index as changes, or None if some were already evicted."""
        if index < self._event_log.begins:
            return None
        return [event_as_change(each) for each in self._event_log.all() if each.index > index]

    def named(self, kind: type[M], name: str) -> Iterable[M]:
        """Return all objects of a kind that have this name. The kind must be in NAMES."""
        return cast("Iterable[M]", self._named[TABLES[kind]].get(name, {}).values())

    def cluster(self) -> types.Cluster | None:
        return next(iter(self.all(types.Cluster)), None)

    def table_version(self, kind: type[Message]) -> int:
        """Return the Raft index of the last change to any object of a kind."""
        return self._versions[TABLES[kind]]

    def touch_all_tables(self) -> None:
        """Count every table as changed at the current index, because later changes of any may be lost."""
        self._versions = dict.fromkeys(self._versions, self.index)

    def applied(self, request_id: str) -> int:
        """Return the Raft index at which the request was applied, or 0 if its id is unknown."""
        return self._requests.index_of(request_id)

    def request_digest(self, request_id: str) -> bytes:
        """Return the digest of the call that used a request id (calls.py); empty if the id is unknown."""
        return self._requests.digest_of(request_id)

    def apply(self, index: int, raw: bytes) -> Applied | Rejected:
        """Apply an encoded Command at a Raft index. For an unknown kind, raise LaterRelease and apply
        nothing.
        """
        command = store.Command.FromString(raw)
        # Slicing is faster than protobuf's iterators, which each end by formatting an exception.
        written = [_written(change) for change in command.changes[:]]
        self.index = index
        request_id = command.request_id
        if request_id and (first := self._requests.index_of(request_id)):
            return Applied(first)
        for condition in command.preconditions[:]:
            if self._version_of(condition.kind, condition.id) != condition.version:
                return Rejected(condition.kind, condition.id)
        audit, at = self.schema.audit(self, written), command.at
        changes = [event for each in written if (event := self._change(each, index, at)) is not None]
        self.history.add(changes, len(raw))
        events = self._log_events(audit.facts(changes), command.events[:], index, at)
        if request_id:
            self._requests.add(request_id, index, command.request_digest)
        return Applied(index, tuple(changes), events)

    def _version_of(self, table: str, id_: str) -> int:
        if table not in self._versions:
            raise LaterRelease
        if not id_:
            return self._versions[table]
        if is_row(table, id_):
            return self._rows.get(id_, 0)
        found = self._tables[table].get(id_)
        return found.meta.version if found is not None else 0

    def version_of_row(self, id_: str) -> int:
        return self._rows.get(id_, 0)

    def _change(self, written: Written, index: int, at: Timestamp) -> Event | None:
        """Apply one write and return its change event, or None if it only raises a conflict key's version."""
        name, new, remove = written
        kind, meta = type(new), new.meta
        id_ = meta.id
        self._versions[name] = index
        if is_row(name, id_):
            self._rows[id_] = index
            return None
        old = self._tables[name].get(id_)
        if (
            old is not None
            and kind in SECRET_KINDS
            and secrets_in(old) - (set() if remove else secrets_in(new))
        ):
            self.erased_index = index
        if remove:
            self._replace(name, id_, old, None)
            return Event(kind, old, None, index)
        meta.version = index
        meta.created_at.CopyFrom(old.meta.created_at if old is not None else at)
        meta.updated_at.CopyFrom(at)
        self._replace(name, id_, old, new)
        return Event(kind, old, new, index)

    def _log_events(
        self, facts: Sequence[Facts], events: Sequence[types.Event], index: int, at: Timestamp
    ) -> tuple[LoggedEvent, ...]:
        """Add a command's derived and explicit audit events to the event log, and return them."""
        if not facts and not events:
            return ()
        moment = (at.seconds, at.nanos)
        logged = [LoggedEvent(index, number, moment, each) for number, each in enumerate(facts)]
        for event in events:
            stamp(event, index, len(logged), at)
            logged.append(logged_event(event))
        for each in logged:
            self._event_log.add(each)
        self._versions["event"] = index
        return tuple(logged)

    def _replace(self, table: str, id_: str, old: Object | None, new: Object | None) -> None:
        """Put or remove an object, and update the indexes. All table changes go through here."""
        if new is not None:
            self._tables[table][id_] = new
        elif old is not None:
            del self._tables[table][id_]
        for update, index in self._updaters[table]:
            update(index, old, new)
        if (name_of := NAMES.get(table)) is None:
            return
        names = self._named[table]
        name = name_of(new) if new is not None else None
        if old is not None and (old_name := name_of(old)) != name:
            same = names[old_name]
            del same[id_]
            if not same:
                del names[old_name]
        if new is not None and name is not None:
            names.setdefault(name, {})[id_] = new

    def freeze(self, join: Callable[[Iterable[bytes]], bytes] = b"".join) -> Callable[[], bytes]:
        """Take a cheap copy of the state, and return a function that encodes it as a Snapshot on any thread.

        `join` concatenates the encoded parts.
        """
        frozen = FrozenState(
            store.Snapshot(index=self.index, table_versions=self._versions, erased_index=self.erased_index),
            {name: list(table.values()) for name, table in self._tables.items()},
            dict(self._rows),
            self._event_log.all(),
            self._requests.freeze(),
            {name: self._indexes[kind].freeze() for name, kind in self.schema.saved.items()},
        )
        return partial(frozen.encoded, join)

    def restore(self, raw: bytes) -> None:
        """Replace the whole state with an encoded Snapshot."""
        snapshot = store.Snapshot.FromString(raw)
        self._clear()
        self.index, self.erased_index = snapshot.index, snapshot.erased_index
        self._versions.update(snapshot.table_versions)
        self.history.restart(self.index, {kind: self.table_version(kind) for kind in WATCHABLE})
        for request in snapshot.requests:
            self._requests.add(request.request_id, request.index, request.digest)
        for change in snapshot.objects:
            written = _written(change)
            if isinstance(written.object, types.Event):
                self._event_log.add(logged_event(written.object))
            elif is_row(written.table, written.object.meta.id):
                self._rows[written.object.meta.id] = written.object.meta.version
            else:
                # Copied, because a submessage would keep the whole snapshot in memory.
                self._replace(written.table, written.object.meta.id, None, copy_of(written.object))
        for name, kind in self.schema.saved.items():
            if name in snapshot.indexes:
                self._indexes[kind].restore(snapshot.indexes[name])


def _written(change: store.Change) -> Written:
    if (table := change.WhichOneof("object")) is None:
        raise LaterRelease
    return Written(table, getattr(change, table), change.remove)


class Transaction:
    """An optimistic transaction: it collects writes, and its reads see those writes.

    `get`, `with_name` and `all` add preconditions, so the commit is rejected if their result changes first.
    `peek`, `named`, `scan` and the indexes add none. Each object that is put or removed adds a precondition
    on the version that was read. Prefer `scan` to `all` unless the decision depends on the whole table.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._read: dict[tuple[str, str], int] = {}
        self._changes: dict[tuple[str, str], store.Change] = {}
        self._events: list[types.Event] = []

    def cluster(self) -> types.Cluster:
        """Return the swarm's one Cluster object, without a precondition."""
        cluster = next(iter(self.scan(types.Cluster)), None)
        assert cluster is not None, "no cluster object in a swarm"
        return cluster

    def get_index(self, kind: type[T]) -> T:
        """Return the secondary index of type `kind`, without this transaction's writes or a precondition."""
        return self._state.get_index(kind)

    @property
    def history(self) -> History:
        """The changes that were committed before this transaction."""
        return self._state.history

    def version(self, kind: type[Message]) -> int:
        """Return the Raft index of the last committed change to any object of a kind,
        without a precondition."""
        return self._state.table_version(kind)

    def get(self, kind: type[M], id_: str) -> M | None:
        key = (TABLES[kind], id_)
        if (change := self._changes.get(key)) is not None:
            return None if change.remove else cast("M", getattr(change, key[0]))
        subject = self._state.get(kind, id_)
        self._read.setdefault(key, subject.meta.version if subject is not None else 0)
        return subject

    def all(self, kind: type[M]) -> list[M]:
        """Return all objects of a kind. The commit is rejected if the table changes first."""
        self._read.setdefault((TABLES[kind], ""), self._state.table_version(kind))
        return self.scan(kind)

    def with_name(self, kind: type[M], name: str) -> list[M]:
        """Return the networks, configs, secrets or nodes with this name. The commit is rejected if another
        object takes the name first.
        """
        self.require_unchanged(TABLES[kind], name)
        return self.named(kind, name)

    def require_no_new_endpoint(self, node_id: str) -> None:
        """Make the commit fail if the node meanwhile gains an endpoint, and so possibly network keys."""
        self.require_unchanged("keys", node_id)

    def require_unchanged(self, *conflict_key: str) -> None:
        """Reject the commit if another command adds to this conflict key first (conflicts.py)."""
        row = row_of(*conflict_key)
        self._read.setdefault((CONFLICTS, row), self._state.version_of_row(row))

    def scan(self, kind: type[M]) -> list[M]:
        """Return all objects of a kind, without a precondition."""
        return self.with_changes(kind, self._state.all(kind))

    def ids(self, kind: type[Object]) -> list[str]:
        """Return the ids of all objects of a kind, without a precondition. This is cheaper than `scan`."""
        return [each.meta.id for each in self.scan(kind)] if self._changes else self._state.ids(kind)

    def peek(self, kind: type[M], id_: str) -> M | None:
        """Return an object, or None, without a precondition."""
        return self.get(kind, id_) if (TABLES[kind], id_) in self._changes else self._state.get(kind, id_)

    def named(self, kind: type[M], name: str) -> list[M]:
        """Return all objects of a kind that have this name, without a precondition. The kind must be in
        NAMES.
        """
        name_of = NAMES[TABLES[kind]]
        found = self.with_changes(kind, self._state.named(kind, name))
        return [each for each in found if name_of(each) == name] if self._changes else found

    def with_changes(self, kind: type[M], stored: Iterable[M]) -> list[M]:
        """Overlay this transaction's writes of a kind on `stored`: omit changed objects, and
        append all puts."""
        if not self._changes:
            return list(stored)
        table = TABLES[kind]
        writes = {id_: c for (name, id_), c in self._changes.items() if name == table}
        found = [each for each in stored if each.meta.id not in writes]
        return found + [cast("M", getattr(c, table)) for c in writes.values() if not c.remove]

    def put_objects(self, kind: type[M]) -> list[M]:
        """Return the objects of a kind that this transaction creates or replaces."""
        return self.with_changes(kind, ())

    def edit(self, obj: M) -> M:
        """Return a copy of a stored object, to modify and then `put`."""
        return copy_of(obj)

    def put(self, obj: Object) -> None:
        """Create or replace an object. `meta.version` must be the version that was read, or 0 for a new
        object.
        """
        self._write(obj, remove=False)

    def remove(self, obj: Object) -> None:
        self._write(obj, remove=True)

    def _write(self, obj: Object, *, remove: bool) -> None:
        table, meta = TABLES[type(obj)], obj.meta
        key = (table, meta.id)
        self._read.setdefault(key, meta.version)
        self._changes[key] = change = store.Change(remove=True) if remove else store.Change()
        getattr(change, table).CopyFrom(obj)

    def add_event(self, event: types.Event) -> None:
        """Add an explicit audit event. Events about object changes are
        derived automatically (core/audit.py)."""
        self._events.append(event)

    @property
    def changed(self) -> bool:
        return bool(self._changes or self._events)

    def command(self, at: Timestamp, request_id: str = "", digest: bytes = b"") -> store.Command | None:
        """Build the Raft command for this transaction, or return None if it changed nothing."""
        if not self.changed:
            return None
        command = store.Command(request_id=request_id, request_digest=digest)
        command.at.CopyFrom(at)
        for (kind, id_), version in self._read.items():
            command.preconditions.add(kind=kind, id=id_, version=version)
        for change in self._changes.values():
            command.changes.add().CopyFrom(change)  # `extend` encodes and decodes it
        for row in changed_rows(self._changes, self._state.stored, self._state.schema.conflict_keys):
            command.changes.add().scope_secrets.meta.id = row
        if self._events:
            command.events.extend(self._events)
        return command


@dataclass(frozen=True, repr=False)  # it has keys
class FrozenState:
    """A shallow copy of a State, for encoding as a snapshot on another thread.

    This is a class because mypyc puts closures in reference cycles, which would keep the copied objects alive
    until the next garbage collection.
    """

    start: store.Snapshot
    tables: dict[str, list[Object]]
    rows: dict[str, int]
    events: list[LoggedEvent]
    requests: Callable[[], list[bytes]]
    indexes: dict[str, Callable[[], bytes]]

    def encoded(self, join: Callable[[Iterable[bytes]], bytes]) -> bytes:
        return join(self._parts())

    def _parts(self) -> Iterator[bytes]:
        """Yield encoded Snapshot messages whose concatenation decodes as the whole snapshot.

        The loops are explicit because mypyc evaluates generator expressions eagerly.
        """
        yield self.start.SerializeToString()
        for name, objects in self.tables.items():
            for each in objects:
                yield _part(name, each)
        left = iter(self.rows.items())
        while some := list(islice(left, _ROWS_PER_PART)):
            yield _encoded_rows(some)
        for event in self.events:
            yield _part("event", event.message())
        yield from self.requests()
        for name, encode in self.indexes.items():
            yield store.Snapshot(indexes={name: encode()}).SerializeToString()


def _part(table: str, obj: Object) -> bytes:
    """Encode a Snapshot message that holds one object. Its Change is built in place to avoid a slow copy."""
    snapshot = store.Snapshot()
    getattr(snapshot.objects.add(), table).CopyFrom(obj)
    return snapshot.SerializeToString()


def _encoded_rows(rows: Iterable[tuple[str, int]]) -> bytes:
    snapshot = store.Snapshot()
    for id_, version in rows:
        snapshot.objects.add().scope_secrets.meta.MergeFrom(types.Meta(id=id_, version=version))
    return snapshot.SerializeToString()
