"""A service's slots by class, kept up to date one slot at a time, so that pacing never walks the service."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Mapping
from enum import IntEnum, auto
from typing import TypeAlias

from swarmnet.core.orchestrator.placement import SlotKey


class Mark(IntEnum):
    """A class of slots. Each slot in it has a value, by which the class is sorted."""

    ACTIVE = auto()
    """The service wants a task in it."""

    SERVING = auto()
    """A task runs. The value is its start."""
    DOWN = auto()

    STARTING = auto()
    """A new task has a node, or the promise of one."""
    PENDING = auto()
    STALLED = auto()
    """A new task lacks an address, or follows a failed one."""

    PREPARING = auto()
    """Its task serves only until its successor is ready."""
    PREPARED = auto()
    """That successor is ready, and the task is stateful, so it stops only if the quorum holds."""
    BLOCKED = auto()
    """That successor could not start anywhere."""

    OUTDATED = auto()
    """The value puts slots that are down first."""
    ON_SICK_HOST = auto()
    UPDATING = auto()
    UPDATED = auto()
    """The value is when a task of the current spec first ran or failed."""
    FAILED = auto()
    """The value counts the update's failures that `UpdateStatus.failures` lacks."""

    MUST_LEAVE = auto()
    """The value is the time of the eviction's last progress."""
    MAY_LEAVE = auto()
    """Likewise, for a task that stays unless another takes over."""
    MOVABLE = auto()
    """The evicted task has no successor yet."""
    SEEKS_ROOM = auto()
    """The room on other nodes decides whether its task is evicted."""

    JOB_RUNNING = auto()
    JOB_WAITING = auto()


Marks: TypeAlias = Mapping[Mark, float]


class Census:
    """The marks of a service's slots. They do not depend on the clock, so only a change outdates them."""

    __slots__ = ("_classes", "_slots")

    def __init__(self) -> None:
        self._slots: dict[SlotKey, Marks] = {}
        self._classes: dict[Mark, list[tuple[float, SlotKey]]] = {}

    def put(self, key: SlotKey, marks: Marks) -> None:
        before = self._slots.pop(key, {})
        if marks:
            self._slots[key] = marks
        if marks == before:
            return
        for mark, value in before.items() - marks.items():
            members = self._classes[mark]
            del members[bisect_left(members, (value, key))]
            if not members:
                del self._classes[mark]
        for mark, value in marks.items() - before.items():
            insort(self._classes.setdefault(mark, []), (value, key))

    def has(self, key: SlotKey, mark: Mark) -> bool:
        return mark in self._slots.get(key, ())

    def count(self, mark: Mark) -> int:
        return len(self._classes.get(mark, ()))

    def total(self, mark: Mark) -> float:
        return sum(value for value, _ in self._classes.get(mark, ()))

    def highest(self, mark: Mark) -> float:
        return self._classes[mark][-1][0] if mark in self._classes else 0.0

    def slots(self, mark: Mark) -> Iterator[SlotKey]:
        """Yield a class's slots by value, then by number. The census must not change meanwhile."""
        return (key for _, key in self._classes.get(mark, ()))

    def since(self, mark: Mark, now: float, age_s: float = 0.0) -> list[tuple[float, SlotKey]]:
        """Return the times and slots of a class that are younger than `age_s`, or lie in the future."""
        members = self._classes.get(mark, [])
        return members[bisect_right(members, now, key=lambda each: each[0] + age_s) :]
