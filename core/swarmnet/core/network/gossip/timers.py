"""A timer queue whose timers are plain values.

A late or stale timer is harmless, because its handler checks the current state. Dropping a timer only avoids
a needless wakeup.
"""

import heapq
from itertools import count
from math import inf
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")


class Due(NamedTuple, Generic[T]):
    """An expired timer. `postponed` is set if it was already rescheduled once because this node ran late."""

    value: T
    at: float
    postponed: bool


class Handle:
    """A reference with which a pending timer can be dropped."""

    __slots__ = ("dropped",)

    def __init__(self) -> None:
        self.dropped = False


class Timers(Generic[T]):
    """A queue of values ordered by deadline, then by insertion."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Due[T], Handle]] = []
        self._order = count()
        self._deadline = inf
        """A copy of the first timer's time, which is read after every datagram."""

    def set(self, at: float, value: T, *, postponed: bool = False) -> Handle:
        handle = Handle()
        heapq.heappush(self._heap, (at, next(self._order), Due(value, at, postponed), handle))
        self._deadline = min(self._deadline, at)
        return handle

    def drop(self, handle: Handle) -> None:
        handle.dropped = True
        self._trim()

    def due(self, now: float) -> Due[T] | None:
        """Remove and return the earliest expired timer, or None if none has expired."""
        if self._deadline > now or not self._heap:
            return None
        due = heapq.heappop(self._heap)[2]
        self._trim()
        return due

    def next_deadline(self) -> float:
        return self._deadline

    def _trim(self) -> None:
        while self._heap and self._heap[0][3].dropped:
            heapq.heappop(self._heap)
        self._deadline = self._heap[0][0] if self._heap else inf
