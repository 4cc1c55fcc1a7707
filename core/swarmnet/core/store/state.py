"""The replicated state: typed tables, and commands that change them the same way everywhere.

A transaction reads the tables, decides, and collects changes; what it read becomes the command's
preconditions. The command goes through Raft's log. Applying it checks the preconditions first and is all or
nothing, so whatever happened between deciding and applying, either the decision still stands or nothing
changed (optimistic concurrency). A decision can also rest on there being nothing: conflicts.py.

Messages in the tables are never modified, only replaced: a reader may keep one as long as it likes, and a
snapshot is a shallow copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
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
from swarmnet.core.store.secrecy import secrets_in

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
_ROWS_AT_ONCE: Final = 100
"""Rows in one part of a snapshot: whoever encodes it holds up the event loop for as long as a part takes."""


class Auditor(Protocol):
    """Derives the audit events of one command."""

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


class State:
    """The tables. `apply` is deterministic and never raises for a command that State itself encoded."""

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
        """Versions of the rows that stand for entries: conflicts.py."""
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
        """The index of the last command that took a secret out of the state."""

    def get(self, kind: type[M], id_: str) -> M | None:
        return cast("M | None", self._tables[TABLES[kind]].get(id_))

    def get_index(self, kind: type[T]) -> T:
        """Return the index of this class. `restore` replaces it with a new one."""
        return cast("T", self._indexes[kind])

    def stored(self, table: str, id_: str) -> Object | None:
        return self._tables[table].get(id_)

    def peek(self, kind: type[M], id_: str) -> M | None:
        """The object, as from the method of a transaction. Here no read makes a precondition."""
        return self.get(kind, id_)

    def all(self, kind: type[M]) -> Iterable[M]:
        """Every object of the kind, oldest first. This is the only way to read events."""
        if kind is types.Event:
            return cast("Iterable[M]", (each.message() for each in self._event_log.all()))
        return cast("Iterable[M]", self._tables[TABLES[kind]].values())

    def ids(self, kind: type[Object]) -> list[str]:
        """The ids of `all`, without reading any object. Not for events."""
        return list(self._tables[TABLES[kind]])

    def events_since(self, index: int) -> list[Event] | None:
        """The events after this index, as changes; None if some of them are forgotten."""
        if index < self._event_log.begins:
            return None
        return [event_as_change(each) for each in self._event_log.all() if each.index > index]

    def named(self, kind: type[M], name: str) -> Iterable[M]:
        """Every object of the kind with that name. Only for kinds that have names."""
        return cast("Iterable[M]", self._named[TABLES[kind]].get(name, {}).values())

    def cluster(self) -> types.Cluster | None:
        return next(iter(self.all(types.Cluster)), None)

    def table_version(self, kind: type[Message]) -> int:
        """Index of the last change of any object of the kind."""
        return self._versions[TABLES[kind]]

    def applied(self, request_id: str) -> int:
        """Index at which the request took effect; 0 if it has not, or is forgotten."""
        return self._requests.index_of(request_id)

    def request_digest(self, request_id: str) -> bytes:
        """Digest of the call that used the request id (core/store/calls.py); empty if it is not known."""
        return self._requests.digest_of(request_id)

    def apply(self, index: int, raw: bytes) -> Applied | Rejected:
        """Apply an encoded Command at a Raft index. LaterRelease, with nothing applied, for unknown kinds."""
        command = store.Command.FromString(raw)
        # Slices: protobuf's own iterators end with an exception each, whose text is made for nobody.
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
        events = self._tell(audit.facts(changes), command.events[:], index, at)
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
        """Applies one change. None for a row that stands for entries, which is no object."""
        name, new, remove = written
        meta = new.meta
        self._versions[name] = index
        if is_row(name, meta.id):
            self._rows[meta.id] = index
            return None
        old = self._tables[name].get(meta.id)
        if old is not None and (held := secrets_in(old)) and held - (set() if remove else secrets_in(new)):
            self.erased_index = index
        if remove:
            self._replace(name, old, None)
            return Event(type(new), old, None, index)
        meta.version = index
        meta.created_at.CopyFrom(old.meta.created_at if old is not None else at)
        meta.updated_at.CopyFrom(at)
        self._replace(name, old, new)
        return Event(type(new), old, new, index)

    def _tell(
        self, facts: Sequence[Facts], events: Sequence[types.Event], index: int, at: Timestamp
    ) -> tuple[LoggedEvent, ...]:
        """Keeps the events. The oldest ones are dropped if there are too many."""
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

    def _replace(self, table: str, old: Object | None, new: Object | None) -> None:
        """Puts or removes an object. This is the one place that changes a table, its indexes and its
        names."""
        if new is not None:
            self._tables[table][new.meta.id] = new
        elif old is not None:
            del self._tables[table][old.meta.id]
        for update, index in self._updaters[table]:
            update(index, old, new)
        if (name_of := NAMES.get(table)) is None:
            return
        names = self._named[table]
        name = name_of(new) if new is not None else None
        if old is not None and (former := name_of(old)) != name:
            same = names[former]
            del same[old.meta.id]
            if not same:
                del names[former]
        if new is not None and name is not None:
            names.setdefault(name, {})[new.meta.id] = new

    def freeze(self, join: Callable[[Iterable[bytes]], bytes] = b"".join) -> Callable[[], bytes]:
        """A cheap copy. The function that it returns encodes the state as it is now, on any thread. `join`
        gets the encoded parts and puts them together."""
        frozen = FrozenState(
            store.Snapshot(index=self.index, table_versions=self._versions, erased_index=self.erased_index),
            {name: list(table.values()) for name, table in self._tables.items()},
            dict(self._rows),
            self._event_log.all(),
            self._requests.freeze(),
        )
        return partial(frozen.encoded, join)

    def restore(self, raw: bytes) -> None:
        """Become what `freeze` saw."""
        snapshot = store.Snapshot.FromString(raw)
        self._clear()
        self.index, self.erased_index = snapshot.index, snapshot.erased_index
        self.history.restart(self.index)
        self._versions.update(snapshot.table_versions)
        for request in snapshot.requests:
            self._requests.add(request.request_id, request.index, request.digest)
        for change in snapshot.objects:
            written = _written(change)
            if isinstance(written.object, types.Event):
                self._event_log.add(logged_event(written.object))
            elif is_row(written.table, written.object.meta.id):
                self._rows[written.object.meta.id] = written.object.meta.version
            else:
                # A copy: a part of a message keeps the memory of the whole for as long as it lives.
                self._replace(written.table, None, copy_of(written.object))


def _written(change: store.Change) -> Written:
    if (table := change.WhichOneof("object")) is None:
        raise LaterRelease
    return Written(table, getattr(change, table), change.remove)


class Transaction:
    """A decision in the making. Reads through it see its own changes and become preconditions.

    `get`, `with_name` and `all` promise that what they return stays so until the commit; `peek`,
    `named`, `scan` and the indexes promise nothing. `all` is for what really rests on every object there
    is.

    Every object that is put or removed is a precondition too, by the version it was read with. `scan` reads a
    whole table without promising that it stays so: for loops whose decision rests on the objects they change.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._read: dict[tuple[str, str], int] = {}
        self._changes: dict[tuple[str, str], store.Change] = {}
        self._events: list[types.Event] = []

    def cluster(self) -> types.Cluster:
        """The cluster object; there is one in every swarm."""
        cluster = next(iter(self.scan(types.Cluster)), None)
        assert cluster is not None, "no cluster object in a swarm"
        return cluster

    def get_index(self, kind: type[T]) -> T:
        """Return the index of this class. It does not reflect this transaction and adds no precondition."""
        return self._state.get_index(kind)

    @property
    def history(self) -> History:
        """What changed before this transaction."""
        return self._state.history

    def version(self, kind: type[Message]) -> int:
        """The index of the last change of any object of the kind before this transaction, without a
        precondition."""
        return self._state.table_version(kind)

    def get(self, kind: type[M], id_: str) -> M | None:
        key = (TABLES[kind], id_)
        if (change := self._changes.get(key)) is not None:
            return None if change.remove else cast("M", getattr(change, key[0]))
        subject = self._state.get(kind, id_)
        self._read.setdefault(key, subject.meta.version if subject is not None else 0)
        return subject

    def all(self, kind: type[M]) -> list[M]:
        """Every object of the kind. The commit is rejected if any of them changes before it."""
        self._read.setdefault((TABLES[kind], ""), self._state.table_version(kind))
        return self.scan(kind)

    def with_name(self, kind: type[M], name: str) -> list[M]:
        """Every object with this name: a network, config, secret or node. The commit is rejected if another
        one gets the name before it."""
        self.require_unchanged(TABLES[kind], name)
        return self.named(kind, name)

    def require_no_new_endpoint(self, node_id: str) -> None:
        """Rejects the commit if the node gets a task on a network before it."""
        self.require_unchanged("keys", node_id)

    def require_unchanged(self, *conflict_key: str) -> None:
        """Reject the commit if another command adds to this conflict key first (conflicts.py)."""
        row = row_of(*conflict_key)
        self._read.setdefault((CONFLICTS, row), self._state.version_of_row(row))

    def scan(self, kind: type[M]) -> list[M]:
        """Every object of the kind, without a precondition."""
        return self.with_changes(kind, self._state.all(kind))

    def ids(self, kind: type[Object]) -> list[str]:
        """The ids of `scan`. Before the first change no object is read for them."""
        return [each.meta.id for each in self.scan(kind)] if self._changes else self._state.ids(kind)

    def peek(self, kind: type[M], id_: str) -> M | None:
        """An object without a precondition."""
        return self.get(kind, id_) if (TABLES[kind], id_) in self._changes else self._state.get(kind, id_)

    def named(self, kind: type[M], name: str) -> list[M]:
        """Every object with that name, without a precondition. Only for kinds that have names."""
        name_of = NAMES[TABLES[kind]]
        found = self.with_changes(kind, self._state.named(kind, name))
        return [each for each in found if name_of(each) == name] if self._changes else found

    def with_changes(self, kind: type[M], stored: Iterable[M]) -> list[M]:
        """The stored objects that this transaction does not change, and all objects of the kind that it
        puts."""
        if not self._changes:
            return list(stored)
        table = TABLES[kind]
        mine = {id_: c for (name, id_), c in self._changes.items() if name == table}
        found = [each for each in stored if each.meta.id not in mine]
        return found + [cast("M", getattr(c, table)) for c in mine.values() if not c.remove]

    def put_objects(self, kind: type[M]) -> list[M]:
        """The objects of the kind that this transaction puts."""
        return self.with_changes(kind, ())

    def edit(self, obj: M) -> M:
        """A copy that may be modified and then put."""
        return copy_of(obj)

    def put(self, obj: Object) -> None:
        """Creates or replaces an object. meta.version is the version that was read (0 = new)."""
        self._write(obj, remove=False)

    def remove(self, obj: Object) -> None:
        self._write(obj, remove=True)

    def _write(self, obj: Object, *, remove: bool) -> None:
        table = TABLES[type(obj)]
        self._read.setdefault((table, obj.meta.id), obj.meta.version)
        self._changes[table, obj.meta.id] = change = store.Change(remove=remove)
        getattr(change, table).CopyFrom(obj)

    def add_event(self, event: types.Event) -> None:
        """Adds an event about something that no object shows. Changes of objects make their events
        themselves: core/audit.py."""
        self._events.append(event)

    @property
    def changed(self) -> bool:
        return bool(self._changes or self._events)

    def command(self, at: Timestamp, request_id: str = "", digest: bytes = b"") -> store.Command | None:
        """What to propose; None when nothing changed."""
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
        command.events.extend(self._events)
        return command


@dataclass(frozen=True, repr=False)  # it has keys
class FrozenState:
    """Shallow copies of what a State has. It is no closure: compiled, a nested function is part of a cycle,
    and would keep all these objects until the garbage collector comes."""

    start: store.Snapshot
    tables: dict[str, list[Object]]
    rows: dict[str, int]
    events: list[LoggedEvent]
    requests: Callable[[], list[bytes]]

    def encoded(self, join: Callable[[Iterable[bytes]], bytes]) -> bytes:
        return join(self._parts())

    def _parts(self) -> Iterator[bytes]:
        """Encoded messages in a row are one message that has the fields of all (protobuf.dev, Encoding).

        In loops: compiled, a generator expression makes all of its parts before it gives the first."""
        yield self.start.SerializeToString()
        for name, objects in self.tables.items():
            for each in objects:
                yield _part(name, each)
        left = iter(self.rows.items())
        while some := list(islice(left, _ROWS_AT_ONCE)):
            yield _encoded_rows(some)
        for event in self.events:
            yield _part("event", event.message())
        yield from self.requests()


def _part(table: str, obj: Object) -> bytes:
    """A part of a snapshot: one object. The Change is made in place, because to copy one costs more than all
    the rest."""
    snapshot = store.Snapshot()
    getattr(snapshot.objects.add(), table).CopyFrom(obj)
    return snapshot.SerializeToString()


def _encoded_rows(rows: Iterable[tuple[str, int]]) -> bytes:
    snapshot = store.Snapshot()
    for id_, version in rows:
        snapshot.objects.add().scope_secrets.meta.MergeFrom(types.Meta(id=id_, version=version))
    return snapshot.SerializeToString()
