"""A buffer for datagrams that arrive before their sender, or its new boot id, is known.

This is common when many nodes start together. Holding such a datagram briefly is no different from network
delay: it is authenticated like any other once its sender is known.
"""

from collections import deque

from swarmnet.core.network.gossip.limits import EARLY_WAIT_S, MAX_EARLY_DATAGRAMS
from swarmnet.core.network.gossip.wire_ids import handle


class EarlyDatagrams:
    """A bounded buffer of datagrams from unknown senders. Overflow drops the oldest; gossip is redundant."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[float, bytes]] = deque(maxlen=MAX_EARLY_DATAGRAMS)
        self._known: list[bytes] = []

    def keep(self, datagram: bytes, now: float) -> None:
        self._waiting.append((now, datagram))

    def mark_known(self, node_id: str) -> None:
        """Mark the buffered datagrams of a node that has become known as ready for `take`."""
        if self._waiting:
            sender = handle(node_id)
            self._known += [each for _, each in self._waiting if each[8:16] == sender]

    def take(self, now: float) -> list[bytes]:
        """Remove and return the datagrams whose sender has become known."""
        if not self._known:
            return []
        known, self._known = self._known, []
        waiting = [each for each in self._waiting if each[1] not in known and now - each[0] < EARLY_WAIT_S]
        self._waiting.clear()
        self._waiting.extend(waiting)
        return known
