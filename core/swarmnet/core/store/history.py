"""The last changes of the state, for clients that were away for a moment. Kinds that have secrets are left
out.

An object holds the memory of the whole command that brought it, some kilobytes. So only the newest changes,
which control loops are about to read, are kept as objects. The others are kept encoded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from typing import Final, TypeAlias

from swarmnet.core.store.objects import Event, Object

KEPT_CHANGES: Final = 4096
KEPT_BYTES: Final = 16 * 1024 * 1024
"""Of encoded objects. Large ones, such as configs, are forgotten sooner."""
_FRESH_CHANGES: Final = 128
_FRESH_BYTES: Final = 256 * 1024
"""Of commands. With so many changes or bytes, those that are objects are encoded when the next one comes."""

_Encoded: TypeAlias = tuple[int, type[Object], bytes | None, bytes | None]
"""The index, the kind, the old object and the new one."""


class History:
    """The last changes of objects of these kinds. `begins` is a Raft index: all changes after it are
    known."""

    def __init__(self, kinds: Iterable[type[Object]], most: int = KEPT_CHANGES, begins: int = 0) -> None:
        self._kinds = frozenset(kinds)
        self._most = most
        self._older: deque[_Encoded] = deque()
        self._fresh: deque[Event] = deque()
        self._older_bytes = self._fresh_bytes = 0
        self.begins = self.ends = begins
        """`ends` is the index of the last change that is known."""

    def add(self, changes: Collection[Event], command_bytes: int) -> None:
        """Adds the changes of one commit."""
        if not (kept := [each for each in changes if each.kind in self._kinds]):
            return
        if len(self._fresh) >= _FRESH_CHANGES or self._fresh_bytes >= _FRESH_BYTES:
            self._encode_fresh()
        self._fresh.extend(kept)
        self._fresh_bytes += command_bytes
        self.ends = kept[-1].index
        while len(self._older) + len(self._fresh) > self._most or self._older_bytes > KEPT_BYTES:
            self._forget_one()

    def restart(self, index: int) -> None:
        """Starts again after the whole state was replaced by the state of this index."""
        self._older.clear()
        self._fresh.clear()
        self._older_bytes = self._fresh_bytes = 0
        self.begins = self.ends = index

    def since(self, index: int, kinds: Collection[type[Object]]) -> list[Event] | None:
        """The changes after the index, in order; None if some of them are forgotten."""
        if index < self.begins:
            return None
        changes: list[Event] = []
        for change in reversed(self._fresh):  # it costs what is new, not what is kept
            if change.index <= index:
                return changes[::-1]
            if change.kind in kinds:
                changes.append(change)
        for at, kind, old, new in reversed(self._older):
            if at <= index:
                break
            if kind in kinds:
                changes.append(Event(kind, _decoded(kind, old), _decoded(kind, new), at))
        return changes[::-1]

    def _encode_fresh(self) -> None:
        for change in self._fresh:
            encoded = (change.index, change.kind, _encoded(change.old), _encoded(change.new))
            self._older.append(encoded)
            self._older_bytes += _size(encoded)
        self._fresh.clear()
        self._fresh_bytes = 0

    def _forget_one(self) -> None:
        if self._older:
            oldest = self._older.popleft()
            self._older_bytes -= _size(oldest)
            self.begins = oldest[0]
        else:
            self.begins = self._fresh.popleft().index


def _encoded(obj: Object | None) -> bytes | None:
    return None if obj is None else obj.SerializeToString()


def _decoded(kind: type[Object], raw: bytes | None) -> Object | None:
    return None if raw is None else kind.FromString(raw)


def _size(change: _Encoded) -> int:
    return len(change[2] or b"") + len(change[3] or b"")


class Follower:
    """Remembers how much of a history it has seen."""

    def __init__(self, kinds: Iterable[type[Object]]) -> None:
        self._kinds = frozenset(kinds)
        self._history: History | None = None
        self._seen = 0

    def take(self, history: History) -> list[Event] | None:
        """The changes since the last call. None at first, after a change to another history, and if some are
        forgotten."""
        known = history is self._history
        new = history.since(self._seen, self._kinds) if known else None
        self._history, self._seen = history, history.ends
        return new
