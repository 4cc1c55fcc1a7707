"""Joining and rejoining the cluster through seeds from the managers and through dead members.

A joining node fetches the member list by syncs, and does not relay what it learns from them. When many nodes
start together, each sync about doubles the members that it knows.
"""

from collections.abc import Iterable
from math import inf

from swarmnet.core.network.gossip.members import Member
from swarmnet.core.network.gossip.randomness import Randomness, sample_up_to
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.sync import Syncer
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE


class Joiner:
    """Joins gossip by contacting seeds and dead members."""

    def __init__(self, swim: Swim, timing: Timing, randomness: Randomness, syncer: Syncer) -> None:
        self._swim = swim
        self._timing = timing
        self._randomness = randomness
        self._syncer = syncer
        swim.joining = True
        self._seeds: dict[str, str] = {}
        self._fetched = 0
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
            self._syncer.start(GOSSIP_SCOPE, node_id, address)

    def retry_join(self) -> float:
        """Contact more seeds if no member is reachable. Return the seconds until the next call."""
        if self._swim.members.reachable():
            return self._timing.reconnect_period_s
        self.contact_some()
        return self._timing.join_retry_s

    def fetch_more(self) -> None:
        """Sync with one of the members learned last, if the list has grown. They may know further ones."""
        members = self._swim.members.reachable()
        if len(members) > self._fetched and not self._is_syncing():
            self._fetched = len(members)
            self._sync_with_one_of(members[len(members) * 3 // 4 :])

    def _sync_with_one_of(self, members: list[Member]) -> None:
        """Sync with a random member, unless a sync with a reachable member is already in progress."""
        if not self._is_syncing():
            for member in sample_up_to(self._randomness, members, 1):
                self._syncer.start(GOSSIP_SCOPE, member.node_id)

    def _is_syncing(self) -> bool:
        return any(not self._swim.members.gone(each) for each in self._syncer.peers(GOSSIP_SCOPE))

    def settle(self, now: float) -> float:
        """After startup, sync with a random member whenever the member list has stopped changing.

        Return the time of the next call, or inf once a sync has found the same list on a peer.
        """
        if self._swim.digest != self._digest:
            self._digest, self._changed_at = self._swim.digest, now
        self._started_at = self._started_at or now
        quiet_at = self._changed_at + self._timing.quiet_s
        if now < quiet_at:
            return quiet_at
        if self._syncer.agreed_at <= self._changed_at:
            self._sync_with_one_of(self._swim.members.reachable())
        elif now - self._started_at > self._timing.settled_s:
            self._swim.joining = False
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
