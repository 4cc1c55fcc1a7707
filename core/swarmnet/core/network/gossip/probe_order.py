"""The probe schedule, which every node computes alike without exchanging messages.

In each period, every node probes the node at the same offset from itself on the ring of sorted ids. The
offset is derived from the period's number on the wall clock, and the time within the period from the target's
id. As long as clocks and member lists roughly agree, each member is therefore probed exactly once per period,
each time by another node. Otherwise the choice is random, as in SWIM.
"""

from bisect import bisect_left
from collections.abc import Iterable

from swarmnet.core.network.gossip.digests import hash_version
from swarmnet.core.network.gossip.wire_ids import handle_number


class ProbeOrder:
    """The SWIM probe schedule of node `me`. `started_ms` is the wall-clock time when `start` is called."""

    def __init__(self, me: str, period_s: float, started_ms: int) -> None:
        self._me = me
        self._period_s = period_s
        self._started_s = started_ms / 1000
        self._since = 0.0
        self._ring: list[str] = []
        self._version: object = None

    def start(self, now: float) -> None:
        self._since = now

    def next(self, members: Iterable[str], version: object, now: float) -> tuple[str | None, float]:
        """Return the member to probe now and the time of the next probe.

        The ring is cached by the identity of `version`: pass another object whenever `members` changes.
        """
        if version is not self._version:
            self._ring, self._version = sorted(members), version
        period = int((self._started_s + now - self._since) / self._period_s)
        after = period + 1
        at = (after + probe_phase(self._target(after))) * self._period_s - self._started_s + self._since
        return self._target(period), at

    def _target(self, period: int) -> str | None:
        if not self._ring:
            return None
        size = len(self._ring) + 1
        step = 1 + hash_version(period, size) % (size - 1)
        place = bisect_left(self._ring, self._me)
        target = (place + step) % size
        return self._ring[target - (target > place)]


def probe_phase(node_id: str | None) -> float:
    """Return when a node is probed within each SWIM period, from 0.05 to 0.95 to allow for clock skew."""
    return 0.05 + 0.9 * (handle_number(node_id) >> 32) / 2**32 if node_id is not None else 0.5
