"""Rumors from other members. To verify a new one takes 200 us, so the rumors of a sync are applied a few at a
time, and the event loop does other work in between.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from math import inf

from swarmnet.core.network.gossip.limits import MAX_MEMBERS, SYNCED_AT_ONCE
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.core.network.gossip.signatures import Statements
from swarmnet.core.network.gossip.swim import Swim


class IncomingRumors:
    """`sender`: the member from which a rumor came."""

    def __init__(self, statements: Statements, swim: Swim, counters: Counter[str]) -> None:
        self._statements = statements
        self._swim = swim
        self._counters = counters
        self._waiting: deque[tuple[Rumor, str]] = deque()

    def hear(self, rumors: Iterable[Rumor], now: float, sender: str) -> None:
        for rumor in rumors:
            if not self._statements.believes(rumor, sender) or not self._swim.on_rumor(rumor, now, sender):
                self._counters["dropped_rumor"] += 1

    def sync(self, rumors: Sequence[Rumor], now: float, sender: str) -> bool:
        """Applies the rumors of a sync; False: there are many, and some wait for `go_on`. What is beyond the
        limit comes with the next sync."""
        if len(rumors) <= SYNCED_AT_ONCE:
            self.hear(rumors, now, sender)
            return True
        room = MAX_MEMBERS - len(self._waiting)
        self._waiting.extend((rumor, sender) for rumor in rumors[:room])
        self.go_on(now)
        return not self._waiting

    @property
    def due(self) -> float:
        """When `go_on` has something to do."""
        return -inf if self._waiting else inf

    def go_on(self, now: float) -> None:
        """Applies some of the rumors that wait."""
        news = 0
        while self._waiting and news < SYNCED_AT_ONCE:
            rumor, sender = self._waiting.popleft()
            known = self._swim.known(rumor.node_id)
            news += known is None or rumor.incarnation > known.incarnation
            self.hear((rumor,), now, sender)
