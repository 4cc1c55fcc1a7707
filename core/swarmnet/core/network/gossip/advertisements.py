"""Advertisements, by which a node learns that it missed a delta that the owner sent to all.

A receiver tells a few peers its new version of the owner's row, and a peer that is behind asks for the delta.
This covers for packet loss and a broken path. An advertisement is an ordinary partial version vector.

Source: the lazy push of Leitao, Pereira, Rodrigues, "Epidemic Broadcast Trees" (SRDS 2007).
"""

from math import inf

from swarmnet.core.network.gossip.limits import MAX_DIRECT_PEERS
from swarmnet.core.network.gossip.timing import Timing


class Advertisements:
    """The rows of one network that this node has yet to advertise, by their owners' handles."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._owners: dict[int, None] = {}
        self._sent_at = -inf
        self.due = inf

    def add(self, owner: int, now: float) -> None:
        """Queue an advertisement of the owner's endpoint table row, unless the queue is full.

        It waits briefly, because the owner may still be sending.
        """
        if not self._owners:
            self.due = max(now + self._timing.repeat_s[0], self._sent_at + self._timing.advertise_period_s)
        if len(self._owners) < MAX_DIRECT_PEERS:
            self._owners[owner] = None

    def take(self, limit: int, now: float) -> list[int]:
        """Remove and return up to `limit` handles. The rest stays due."""
        owners = list(self._owners)
        self._owners = dict.fromkeys(owners[limit:])
        self._sent_at = now
        if not self._owners:
            self.due = inf
        return owners[:limit]
