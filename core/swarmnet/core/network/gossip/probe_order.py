"""Which member to probe next, and when: every node computes the same order, without any messages.

In each period every node steps by the same number along the ring of all ids; the number comes from the
period's number by the wall clock. When in the period is up to who is probed, not to who probes. So between
two probes of a member there is one period, no more, and each is by somebody else, as long as clocks and
memberships agree roughly; where they do not agree it is a random choice, as in SWIM.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from swarmnet.core.network.gossip.digests import mark
from swarmnet.core.network.gossip.wire_ids import handle_number


class ProbeOrder:
    """`me` at wall-clock time `started_s` + now - started."""

    def __init__(self, me: str, period_s: float, started_ms: int) -> None:
        self._me = me
        self._period_s = period_s
        self._started_s = started_ms / 1000
        self._since = 0.0
        self._ring: list[str] = []
        self._of: object = None

    def start(self, now: float) -> None:
        self._since = now

    def next(
        self, members: Iterable[str], version: object, now: float, *, rest: int = 0
    ) -> tuple[str | None, float]:
        """Whom to probe now, and when the next one is due, after `rest` periods without any. `version` is
        another object whenever there are others."""
        if version is not self._of:
            self._ring, self._of = sorted(members), version
        period = int((self._started_s + now - self._since) / self._period_s)
        after = period + 1 + rest
        at = (after + _phase(self._target(after))) * self._period_s - self._started_s + self._since
        return self._target(period), at

    def _target(self, period: int) -> str | None:
        if not self._ring:
            return None
        size = len(self._ring) + 1
        step = 1 + mark(period, size) % (size - 1)
        place = bisect_left(self._ring, self._me)
        target = (place + step) % size
        return self._ring[target - (target > place)]


def _phase(node_id: str | None) -> float:
    """When it is probed, in periods from each one's start on. Not at its very ends: clocks are not exact."""
    return 0.05 + 0.9 * (handle_number(node_id) >> 32) / 2**32 if node_id is not None else 0.5
