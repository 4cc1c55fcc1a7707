"""Joining and rejoining the cluster through seeds from the managers and through dead members."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from swarmnet.core.network.gossip.randomness import Randomness, sample_up_to
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.timing import Timing


class Joiner:
    """Joins gossip by contacting seeds and dead members. `start_sync(id, address)` syncs member lists."""

    def __init__(
        self, swim: Swim, timing: Timing, randomness: Randomness, start_sync: Callable[[str, str], None]
    ) -> None:
        self._swim = swim
        self._timing = timing
        self._randomness = randomness
        self._start_sync = start_sync
        self._seeds: dict[str, str] = {}
        self._digest = 0
        self._changed_at = 0.0
        self._started_at = 0.0

    def join(self, seeds: Iterable[tuple[str, str]]) -> None:
        """Replace the seeds, given as (node id, IP:port), and contact a few of them immediately."""
        self._seeds = {node_id: address for node_id, address in seeds if node_id != self._swim.me.node_id}
        self.contact_some()

    def contact_some(self, limit: int | None = None) -> None:
        for node_id, address in sample_up_to(
            self._randomness, self._absent(), limit or self._timing.indirect_probes
        ):
            self._start_sync(node_id, address)

    def retry_join(self) -> float:
        """Contact more seeds if no member is reachable. Return the seconds until the next call."""
        if self._swim.members.reachable():
            return self._timing.reconnect_period_s
        self.contact_some()
        return self._timing.join_retry_s

    def settle(self, now: float, agreed_at: float) -> float:
        """After startup, sync with a random member whenever the member list has stopped changing.

        `agreed_at` is when a sync last found the same member list on a peer. Return the time of the next
        call, or inf once the list is confirmed.
        """
        if self._swim.digest != self._digest:
            self._digest, self._changed_at = self._swim.digest, now
        self._started_at = self._started_at or now
        quiet_at = self._changed_at + self._timing.quiet_s
        if now < quiet_at:
            return quiet_at
        if agreed_at <= self._changed_at:
            for member in sample_up_to(self._randomness, self._swim.members.reachable(), 1):
                self._start_sync(member.node_id, member.address)
        elif now - self._started_at > self._timing.settled_s:
            return inf
        return now + self._timing.quiet_s

    def _absent(self) -> list[tuple[str, str]]:
        known = self._swim.members
        dead = {member.node_id: member.address for member in known.dead()}
        return [
            (node_id, address)
            for node_id, address in (dead | self._seeds).items()
            if (member := known.get(node_id)) is None or not member.reachable
        ]
