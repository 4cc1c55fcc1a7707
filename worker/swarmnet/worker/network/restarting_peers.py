"""The peers whose backends stay in use while their workers restart.

Gossip soon calls such a worker dead, but its kernel goes on forwarding. Withdrawing its backends and adding
them again would move their clients' flows for nothing. The trust is bounded, as the host may die meanwhile.
"""

from collections.abc import Collection
from typing import Final

TRUST_S: Final = 15.0


class RestartingPeers:
    """The trusted peers. Times are seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._announced: frozenset[str] = frozenset()
        self._trusted_until: dict[str, float] = {}

    def update(
        self, announced: frozenset[str], down: Collection[str], silent: Collection[str], now: float
    ) -> frozenset[str]:
        """Return the ids of the trusted peers. One that is back stays so until gossip hears it again."""
        until = self._trusted_until | dict.fromkeys(announced - self._announced, now + TRUST_S)
        self._announced = announced
        self._trusted_until = {
            id_: at
            for id_, at in until.items()
            if now < at and id_ not in down and (id_ in announced or id_ in silent)
        }
        return frozenset(self._trusted_until)

    def next_deadline(self) -> float | None:
        return min(self._trusted_until.values(), default=None)
