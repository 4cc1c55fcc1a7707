"""The rows that a node needs before its first task on a network may start.

A service without known backends refuses connections. The first sync brings all rows, but its peer may be slow
or lack some, so the owners are asked too. Peers that join later have no older tasks, and are not awaited.
"""

from collections.abc import Callable, Collection
from math import inf
from typing import Final

from swarmnet.core.network.gossip.receipts import GoneSince

FIRST_ROWS_WAIT_S: Final = 10.0
"""The longest wait for a peer's row, from joining the network or from the peer's death."""
_FIRST_REQUEST_S: Final = 0.025


class FirstRows:
    """The peers that were on a network when this node joined it, and whose rows it still lacks."""

    def __init__(self, peers: frozenset[str], gone_since: GoneSince, period_s: float, now: float) -> None:
        self.request_at = inf
        self._missing = set(peers)
        self._gone_since = gone_since
        self._period_s = period_s
        self._joined_at = now

    def skip(self, owners: Collection[str]) -> None:
        self._missing.difference_update(owners)

    def wait(self, is_missing: Callable[[str], bool], now: float) -> float:
        """Return until when to wait for the missing rows, and request them meanwhile."""
        self._review(is_missing, now)
        if self._missing and self.request_at == inf:
            self.request_at = now + _FIRST_REQUEST_S
        return max(map(self._limit_for, self._missing), default=-inf)

    def take_owners(self, is_missing: Callable[[str], bool], now: float) -> list[str]:
        """Return the owners to ask now. The pauses grow, as one usually needs only a moment to list us."""
        self._review(is_missing, now)
        self.request_at = now + min(now - self._joined_at, self._period_s) if self._missing else inf
        return sorted(each for each in self._missing if self._gone_since(each) == inf)

    def wants_empty_rows(self, now: float) -> bool:
        """Report whether owners have had time to publish, so that those without endpoints should say so."""
        return now >= self._joined_at + self._period_s

    def _review(self, is_missing: Callable[[str], bool], now: float) -> None:
        self._missing = {each for each in self._missing if is_missing(each) and now < self._limit_for(each)}

    def _limit_for(self, peer: str) -> float:
        return min(self._joined_at, self._gone_since(peer)) + FIRST_ROWS_WAIT_S
