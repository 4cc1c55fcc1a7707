"""Verification and batching of membership rumors from other members.

Verifying a new rumor takes 200 us, so a sync's rumors are applied in batches between other work.
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from math import inf

from swarmnet.core.network.gossip.limits import MAX_MEMBERS, SYNC_BATCH_SIZE
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.core.network.gossip.signatures import Statements
from swarmnet.core.network.gossip.swim import Swim


class IncomingRumors:
    """Verifies received rumors and passes them to SWIM. `sender` is the member that delivered them."""

    def __init__(self, statements: Statements, swim: Swim, counters: Counter[str]) -> None:
        self._statements = statements
        self._swim = swim
        self._counters = counters
        self._waiting: deque[tuple[Rumor, str]] = deque()

    def apply(self, rumors: Iterable[Rumor], now: float, sender: str) -> None:
        for rumor in rumors:
            if not self._statements.accepts_rumor(rumor, sender) or not self._swim.on_rumor(
                rumor, now, sender
            ):
                self._counters["dropped_rumor"] += 1

    def apply_sync(self, rumors: Sequence[Rumor], now: float, sender: str) -> bool:
        """Apply a sync's rumors. Return False if some remain queued for `process_backlog`.

        Rumors beyond the queue's limit are dropped; the next sync brings them again.
        """
        if len(rumors) <= SYNC_BATCH_SIZE:
            self.apply(rumors, now, sender)
            return True
        room = MAX_MEMBERS - len(self._waiting)
        self._waiting.extend((rumor, sender) for rumor in rumors[:room])
        self.process_backlog(now)
        return not self._waiting

    @property
    def due(self) -> float:
        """Return when to call `process_backlog`: -inf (now) if rumors are queued, else inf (never)."""
        return -inf if self._waiting else inf

    def process_backlog(self, now: float) -> None:
        """Apply one batch of queued rumors."""
        new_count = 0
        while self._waiting and new_count < SYNC_BATCH_SIZE:
            rumor, sender = self._waiting.popleft()
            known = self._swim.known(rumor.node_id)
            new_count += known is None or rumor.incarnation > known.incarnation
            self.apply((rumor,), now, sender)
