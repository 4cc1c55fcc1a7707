"""The work queue of a control loop, as in Kubernetes controllers.

A plan handles one item at a time: the orchestrator a service, the key manager a scope. The queue holds the
ids of the items to examine. An id enters it in one of four ways:

    changed      since the previous pass; `concerned` maps a change to the ids that it affects
    not settled  a pass changed something for it, and that commit may fail
    due          an earlier pass asked to examine it again at this time
    everything   in the first pass, after a snapshot, and when more has changed than the history keeps

An id leaves when a pass finds nothing to change and settles it. So the cost of a pass follows the changes,
not the size of the state. A long queue takes several passes; the plan returns AGAIN while ids are left.

    queue.begin(transaction, now)
    for id_ in queue:                 # stop when the batch is full: the rest stays queued
        ...                           # read through the state's indexes, write through the transaction
        queue.settle(id_, due)        # unless something was changed for it
    return queue.rest()

Changes come from the state's history (core/store/history.py); the store's subscriptions only wake the loop. A
plan thus remains a function of the state, the time and its own memory, which may be lost at any instant.
Everything else is read from the state's indexes, so there is no second copy that could diverge.

Delays are measured on the monotonic clock (core/moment.py).
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from itertools import chain
from typing import Final

from swarmnet.core.moment import steady
from swarmnet.core.store.history import Follower
from swarmnet.core.store.state import Event, Object, Transaction
from swarmnet.manager.loops.loop import AGAIN

Concerned = Callable[[Event, Transaction], "Iterable[str] | None"]
"""Maps a change to the ids that it affects; None means all ids."""
Everything = Callable[[Transaction], Iterable[str]]
_CLOCK_STEP_S: Final = 1.0
"""A larger gain of the wall clock over the monotonic clock is a step, not slewing."""
_STALE_ENTRIES: Final = 64
"""Stale heap entries that are always tolerated. Without compaction they would stay until due, for hours."""
_DIGITS: Final = 6
"""The state's times have microseconds. A plan that woke a fraction too early would find nothing to do."""


class WorkQueue:
    """The ids of the objects that a control loop must reconcile, fed by changes to objects of `kinds`."""

    def __init__(self, *kinds: type[Object], concerned: Concerned, everything: Everything) -> None:
        self._follower = Follower(kinds)
        self._concerned = concerned
        self._everything = everything
        self._queued: dict[str, None] = {}
        self._held: dict[str, None] = {}
        """Ids that this pass has taken and not settled."""
        self._due: dict[str, float] = {}
        self._by_time: list[tuple[float, str]] = []
        self._now = self._steady = 0.0
        self.time_s = 0.0
        """The clock for `_due`. It never goes backwards."""

    def begin(self, transaction: Transaction, now: float) -> bool:
        """Start a control loop pass by queueing the ids that changed or are due.

        Return True if every id was queued, as in the first pass; the caller must then reset its caches.
        """
        self._advance_clock(now)
        for id_ in self._held:
            self._queued[id_] = None
        self._held.clear()
        changes = self._follower.take(transaction.history)
        concerned = [None] if changes is None else [self._concerned(each, transaction) for each in changes]
        if None in concerned:
            self._due.clear()
            self._by_time.clear()
            self._queued = dict.fromkeys(self._everything(transaction))
            return True
        self.add(*chain.from_iterable(filter(None, concerned)))
        while self._by_time and self._by_time[0][0] <= self.time_s:
            due, id_ = heappop(self._by_time)
            if self._due.get(id_) == due:
                self.add(id_)
        return False

    def add(self, *ids: str) -> None:
        """Append ids to the queue, unless they are already in it."""
        for id_ in ids:
            self._queued[id_] = None

    def __iter__(self) -> Iterator[str]:
        """Take ids from the queue until it is empty."""
        while self._queued:
            id_ = next(iter(self._queued))
            del self._queued[id_]
            self._held[id_] = None
            self._due.pop(id_, None)
            yield id_

    def settle(self, id_: str, due: float | None = None) -> None:
        """Mark the id as done until it changes again or the time `due` arrives."""
        self._held.pop(id_, None)
        if due is not None:
            self._due[id_] = at = self.time_s + due - self._now
            heappush(self._by_time, (at, id_))
        if len(self._by_time) > 2 * len(self._due) + _STALE_ENTRIES:
            self._by_time = sorted((at, each) for each, at in self._due.items())

    def rest(self) -> float | None:
        """Return when the control loop must run next: AGAIN (now), a time, or None if nothing is due."""
        if self._queued:
            return AGAIN
        if self._held:  # the commit, if there is one, wakes the loop
            return self._now
        while self._by_time and self._due.get(self._by_time[0][1]) != self._by_time[0][0]:
            heappop(self._by_time)
        if not self._by_time:
            return None
        return round(self._now + self._by_time[0][0] - self.time_s, _DIGITS)

    def _advance_clock(self, now: float) -> None:
        at = steady(now)
        if at < self._steady or now - self._now > at - self._steady + _CLOCK_STEP_S:
            # The wall clock was stepped forward, or a simulated clock back: any of them may be due now.
            self.add(*self._due)
        self.time_s += max(0.0, at - self._steady)
        self._now, self._steady = now, at


def soonest(*due: float | None) -> float | None:
    """Return the earliest of these times, or None if all are None."""
    return min((each for each in due if each is not None), default=None)
