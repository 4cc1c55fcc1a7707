"""A bounded history of recent object changes, from which watches and control loops resume.

Kinds that hold secrets are left out. A decoded object pins the memory of its whole command, several
kilobytes. So only the newest changes, which control loops are about to read, stay decoded.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import Final, TypeAlias

from swarmnet.core.store.objects import Event, Object

KEPT_CHANGES: Final = 4096
KEPT_BYTES: Final = 16 * 1024 * 1024
"""The size limit of the encoded changes."""
_FRESH_CHANGES: Final = 128
_FRESH_BYTES: Final = 256 * 1024
"""When the decoded changes reach this many command bytes, or _FRESH_CHANGES, the next commit encodes them."""

_Encoded: TypeAlias = tuple[int, type[Object], bytes | None, bytes | None]
"""(Raft index, kind, old object, new object)"""


class History:
    """The recent changes to objects of the given kinds. It has all changes after Raft index `begins`."""

    def __init__(self, kinds: Iterable[type[Object]], most: int = KEPT_CHANGES, begins: int = 0) -> None:
        self._kinds = frozenset(kinds)
        self._most = most
        self._older: deque[_Encoded] = deque()
        self._fresh: deque[Event] = deque()
        self._older_bytes = self._fresh_bytes = 0
        self.begins = self.ends = begins
        """`ends` is the Raft index of the newest change."""
        self._lost = dict.fromkeys(self._kinds, begins)
        """The index of each kind's newest change that is not kept."""

    def add(self, changes: Collection[Event], command_bytes: int) -> None:
        """Record the object changes of one Raft command."""
        if not (kept := [each for each in changes if each.kind in self._kinds]):
            return
        if len(self._fresh) >= _FRESH_CHANGES or self._fresh_bytes >= _FRESH_BYTES:
            self._encode_fresh()
        self._fresh.extend(kept)
        self._fresh_bytes += command_bytes
        self.ends = kept[-1].index
        while len(self._older) + len(self._fresh) > self._most or self._older_bytes > KEPT_BYTES:
            self._evict_oldest()

    def restart(self, index: int, changed_at: Mapping[type[Object], int] | None = None) -> None:
        """Clear the history after the state was replaced by a snapshot at this Raft index.

        `changed_at` has the index of each kind's last change, if that is known.
        """
        self._lost = {kind: index if changed_at is None else changed_at[kind] for kind in self._kinds}
        self._older.clear()
        self._fresh.clear()
        self._older_bytes = self._fresh_bytes = 0
        self.begins = self.ends = index

    def since(self, index: int, kinds: Collection[type[Object]]) -> list[Event] | None:
        """Return the changes after a Raft index, in order, or None if some were already evicted."""
        if index < self.begins and any(index < self._lost.get(kind, 0) for kind in kinds):
            return None
        changes: list[Event] = []
        for change in reversed(self._fresh):  # from the end, so the cost is proportional to the result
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

    def _evict_oldest(self) -> None:
        if self._older:
            oldest = self._older.popleft()
            self._older_bytes -= _size(oldest)
            self.begins = self._lost[oldest[1]] = oldest[0]
        else:
            change = self._fresh.popleft()
            self.begins = self._lost[change.kind] = change.index


def _encoded(obj: Object | None) -> bytes | None:
    return None if obj is None else obj.SerializeToString()


def _decoded(kind: type[Object], raw: bytes | None) -> Object | None:
    return None if raw is None else kind.FromString(raw)


def _size(change: _Encoded) -> int:
    return len(change[2] or b"") + len(change[3] or b"")


class Follower:
    """A reader's position in a History."""

    def __init__(self, kinds: Iterable[type[Object]]) -> None:
        self._kinds = frozenset(kinds)
        self._history: History | None = None
        self._seen = 0

    def take(self, history: History) -> list[Event] | None:
        """Return the changes since the last call.

        Return None if the caller must reread the state: on the first call, for a different History, or if
        changes were evicted.
        """
        is_same_history = history is self._history
        new = history.since(self._seen, self._kinds) if is_same_history else None
        self._history, self._seen = history, history.ends
        return new
