"""Plaintext from a host that missed a network's encryption: when to report it, and how to stop it."""

import math
from collections import Counter
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from swarmnet.core.limits import MAX_CONDITIONS_OF_A_KIND

STOP_TASKS: Final = (
    "To stop its tasks, run `systemctl start swarmnet-worker` on that host. If it cannot reach a manager, "
    "also run `swarmnet swarm leave --worker`. Or switch the host off."
)
"""Only a running worker removes its networks. One that reaches a manager learns of its removal and leaves."""
_MIN_READINGS: Final = 3
"""One short burst can fall into two readings."""
_HOLD_S: Final = 30
_FORGET_S: Final = 300


class Sender(NamedTuple):
    """The underlay address from which a network's plaintext has arrived."""

    network_id: str
    network_name: str
    address: str


class Sightings:
    """The number of readings that found each recent sender, and the time of the last."""

    def __init__(self) -> None:
        self._seen: dict[Sender, tuple[int, float]] = {}

    def record(self, senders: Iterable[Sender], network_ids: Container[str], now: float) -> None:
        """Add a reading of the watched networks. Addresses can be forged, so each network keeps a few."""
        self._seen = {
            each: (count, at)
            for each, (count, at) in self._seen.items()
            if each.network_id in network_ids and now - at < _FORGET_S
        }
        kept = Counter(each.network_id for each in self._seen)
        for each in sorted(set(senders)):
            if each in self._seen:
                self._seen[each] = self._seen[each][0] + 1, now
            elif kept[each.network_id] < MAX_CONDITIONS_OF_A_KIND:
                kept[each.network_id] += 1
                self._seen[each] = 1, now

    def current(self, now: float, since: float = math.inf) -> dict[Sender, int]:
        """Return the number of readings of each sender that keeps sending, or that was seen after `since`."""
        return {
            each: count
            for each, (count, at) in self._seen.items()
            if at > since or (count >= _MIN_READINGS and now - at < _HOLD_S)
        }
