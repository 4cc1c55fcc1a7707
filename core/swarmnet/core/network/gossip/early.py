"""Datagrams that came before anybody had said who their sender is, or that it has started anew.

Where many start at once that is a good part of all that they tell each other. Such a datagram waits for a
moment: it may as well have come later. It is opened only once its sender is known, like any other.
"""

from __future__ import annotations

from collections import deque

from swarmnet.core.network.gossip.limits import EARLY_WAIT_S, MAX_EARLY_DATAGRAMS
from swarmnet.core.network.gossip.wire_ids import handle


class Early:
    """The oldest goes when there are too many: whatever it said, others say, too."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[float, bytes]] = deque(maxlen=MAX_EARLY_DATAGRAMS)
        self._known: list[bytes] = []

    def keep(self, datagram: bytes, now: float) -> None:
        self._waiting.append((now, datagram))

    def met(self, node_id: str) -> None:
        """Called when the node has become known."""
        if self._waiting:
            sender = handle(node_id)
            self._known += [each for _, each in self._waiting if each[8:16] == sender]

    def take(self, now: float) -> list[bytes]:
        """What can be opened now."""
        if not self._known:
            return []
        known, self._known = self._known, []
        waiting = [each for each in self._waiting if each[1] not in known and now - each[0] < EARLY_WAIT_S]
        self._waiting.clear()
        self._waiting.extend(waiting)
        return known
