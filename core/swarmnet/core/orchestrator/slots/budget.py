"""The disruption budget: how many of a service's slots an update or an eviction may take now.

Both draw on the same census, so each counts the slots that the other has taken. Three limits apply:

    parallelism    the slots whose replacement is under way
    last task      a stop-first move leaves one task serving
    quorum         a stateful task stops only while fewer than `parallelism` other slots are down

A drained node's stateful tasks exceed the quorum's limit together if no other slot is down, and a quarter
of a stateless service may move at once, whatever its parallelism (pacing.py).
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_PACE_S
from swarmnet.core.orchestrator.placement import SlotKey
from swarmnet.core.orchestrator.slots.census import Census, Mark
from swarmnet.core.orchestrator.slots.evictions import Room


@dataclass(frozen=True, slots=True)
class Budget:
    """The limits at the time `now`. Each is a number of slots, or infinite."""

    census: Census
    policy: types.UpdatePolicy
    room: Callable[[], Room]
    now: float
    tolerated: int = 0
    """The number of slots that are down, but do not count against the quorum."""

    @property
    def settling(self) -> list[float]:
        """When each task that has just started will be known to all nodes."""
        recent = self.census.since(Mark.SERVING, self.now, UPDATE_PACE_S)
        return [at + UPDATE_PACE_S for at, _ in recent if at < self.now + UPDATE_PACE_S]

    @property
    def coming(self) -> int:
        """The number of new tasks that do not serve yet, without those that no node could ever take."""
        unplaced = self.census.count(Mark.PENDING) + self.census.count(Mark.STALLED)
        placed = self.census.count(Mark.STARTING) + len(self.settling)
        return placed + (unplaced if unplaced and self.room() is not Room.NONE else 0)

    @property
    def is_stalled(self) -> bool:
        """True if no new task makes progress."""
        if self.census.count(Mark.STARTING) or self.settling:
            return False
        return not self.census.count(Mark.PENDING) or self.room() < Room.IMPAIRED

    def parallel(self, under_way: int) -> float:
        return self.policy.parallelism - under_way if self.policy.parallelism else math.inf

    def sparing_last(self, *, is_relief_coming: bool) -> float:
        """Return how many serving slots may move. The last one moves only if no other task will serve."""
        if self.policy.order == types.UPDATE_ORDER_START_FIRST:
            return math.inf
        serving = self.census.count(Mark.SERVING) - self.census.count(Mark.PREPARING) - len(self.settling)
        return max(serving - 1, 0 if is_relief_coming else 1)

    def keeping_quorum(self) -> float:
        return self.parallel(self.census.count(Mark.DOWN) - self.tolerated + len(self.settling))

    def take(self, candidates: Iterable[SlotKey], most: float, most_serving: float) -> list[SlotKey]:
        """Return the first candidates within both limits. Those that are down must come first."""
        taken: list[SlotKey] = []
        for key in candidates:
            most_serving -= (serves := self.census.has(key, Mark.SERVING))
            if len(taken) >= most or (serves and most_serving < 0):
                break
            taken.append(key)
        return taken
