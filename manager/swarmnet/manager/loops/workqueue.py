"""What a control loop still has to look at: a work queue, as Kubernetes' controllers have one.

A plan looks at one thing at a time: the orchestrator at a service, the key manager at a scope. Its queue
holds the ids of those that need a look, and there are four ways into it:

    changed      since the pass before; `concerned` names the ids that a change means something to
    not settled  a pass changed something for it, which may never be committed
    due          a look at it named a time at which to look again
    everything   in the first pass, after a snapshot, and when more has changed than is remembered

and one way out: a pass looks at it, finds nothing to change, and settles it. So a pass costs what happened,
not what there is. A long queue is worked off in portions; what is left is said with AGAIN.

    queue.begin(transaction, now)
    for id_ in queue:                 # stop when the batch is full: the rest stays
        ...                           # read by the indexes of the state, change through the transaction
        queue.settle(id_, due)        # unless something was changed for it
    return queue.rest()

What changed comes from the state itself (core/store/history.py); the store's subscriptions only wake the
loop. So
a plan stays a function of the state, the time and its own memory. That may be lost at any instant, and a
manager that leads again goes on with what it has. All else that a plan looks up is in indexes that the
state keeps up with each change: a second copy of the state, here, could only be wrong.

How long something has to wait is kept by the clock that nobody can set (core/moment.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from itertools import chain
from typing import Final

from swarmnet.core.moment import steady
from swarmnet.core.store.history import Follower
from swarmnet.core.store.state import Event, Object, Transaction
from swarmnet.manager.loops.loop import AGAIN

Concerned = Callable[[Event, Transaction], "Iterable[str] | None"]
"""Ids of what a change means something to; None: everything."""
Everything = Callable[[Transaction], Iterable[str]]
_SET_S: Final = 1.0
"""Wall clocks that are adjusted without being set go a little faster or slower."""
_OUTDATED: Final = 64
"""So many times may always stay in the heap that count no more. They would until they are due, in hours."""
_DIGITS: Final = 6
"""Times in the state have microseconds: by less than one, a plan would be early, and find nothing to do."""


class WorkQueue:
    """The queue of one plan, which looks at the changes of `kinds`."""

    def __init__(self, *kinds: type[Object], concerned: Concerned, everything: Everything) -> None:
        self._follower = Follower(kinds)
        self._concerned = concerned
        self._everything = everything
        self._open: dict[str, None] = {}
        self._held: dict[str, None] = {}
        """Ids that were looked at in this pass, and not settled."""
        self._due: dict[str, float] = {}
        self._by_time: list[tuple[float, str]] = []
        self._now = self._steady = 0.0
        self.time_s = 0.0
        """The time by which `_due` is kept: it only ever goes forward, whatever the clocks do."""

    def begin(self, transaction: Transaction, now: float) -> bool:
        """Take in what happened. Returns whether that is everything: then nothing that was noted before
        counts any more."""
        self._tell_time(now)
        for id_ in self._held:
            self._open[id_] = None
        self._held.clear()
        changes = self._follower.take(transaction.history)
        concerned = [None] if changes is None else [self._concerned(each, transaction) for each in changes]
        if None in concerned:
            self._due.clear()
            self._by_time.clear()
            self._open = dict.fromkeys(self._everything(transaction))
            return True
        self.add(*chain.from_iterable(filter(None, concerned)))
        while self._by_time and self._by_time[0][0] <= self.time_s:
            due, id_ = heappop(self._by_time)
            if self._due.get(id_) == due:
                self.add(id_)
        return False

    def add(self, *ids: str) -> None:
        """Have these looked at, after what waits already."""
        for id_ in ids:
            self._open[id_] = None

    def __iter__(self) -> Iterator[str]:
        """Takes one id after the other, while there is one."""
        while self._open:
            id_ = next(iter(self._open))
            del self._open[id_]
            self._held[id_] = None
            self._due.pop(id_, None)
            yield id_

    def settle(self, id_: str, due: float | None = None) -> None:
        """There was nothing to change for it; look at it again when something happened, or it is due."""
        self._held.pop(id_, None)
        if due is not None:
            self._due[id_] = at = self.time_s + due - self._now
            heappush(self._by_time, (at, id_))
        if len(self._by_time) > 2 * len(self._due) + _OUTDATED:
            self._by_time = sorted((at, each) for each, at in self._due.items())

    def hold(self, id_: str) -> None:
        """Something was changed for it after all."""
        self._held[id_] = None
        self._due.pop(id_, None)

    def rest(self) -> float | None:
        """What the plan returns."""
        if self._open:
            return AGAIN
        if self._held:  # its commit wakes the loop, if it comes to that
            return self._now
        while self._by_time and self._due.get(self._by_time[0][1]) != self._by_time[0][0]:
            heappop(self._by_time)
        if not self._by_time:
            return None
        return round(self._now + self._by_time[0][0] - self.time_s, _DIGITS)

    def _tell_time(self, now: float) -> None:
        at = steady(now)
        if at < self._steady or now - self._now > at - self._steady + _SET_S:
            self.add(
                *self._due
            )  # the clock was set forward, or a simulation's back: maybe they are due by it
        self.time_s += max(0.0, at - self._steady)
        self._now, self._steady = now, at


def soonest(*due: float | None) -> float | None:
    """The earliest of the times that several queues of a plan returned."""
    return min((each for each in due if each is not None), default=None)
