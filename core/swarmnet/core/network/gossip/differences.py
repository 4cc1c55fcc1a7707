"""Who has something else: digests in pings and acks show it, and one of the two tells the other.

members   a young difference: what has changed of late, in one datagram; one that lasts: a sync
tables    the vector, in one datagram, and the deltas in answer; where it does not fit, or at first: a sync
returns   with a peer that was gone, the two rows that the two own: at once
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.members import Member
from swarmnet.core.network.gossip.messages import Ping, packed
from swarmnet.core.network.gossip.network import Network
from swarmnet.core.network.gossip.outbox import Outbox
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE


class Differences:
    """`ask(scope, node id)` begins a sync."""

    def __init__(
        self,
        *,
        swim: Swim,
        networks: Mapping[str, Network],
        timing: Timing,
        out: Outbox,
        ask: Callable[[str, str], None],
    ) -> None:
        self._swim = swim
        self._networks = networks
        self._timing = timing
        self._out = out
        self._ask = ask
        self._agreed_at = 0.0
        self._started_at = 0.0
        self._changed_at = 0.0
        self._digest = 0
        self._told_at = 0.0

    def start(self, now: float) -> None:
        self._agreed_at = self._started_at = now

    def ping(self, target: str, sequence: int, speaks: Callable[[str], bool]) -> Ping:
        """A ping with the digests of the members and of one shared network; the networks take turns."""
        shared = [n for n in self._networks.values() if target in n.peers and speaks(n.id)]
        if shared:
            network = shared[sequence % len(shared)]
            return Ping(sequence, self._swim.digest, network.tag, network.digest)
        return Ping(sequence, self._swim.digest)

    def members(self, member: Member, digest: int, now: float) -> None:
        """A difference that lasts is settled by a sync; a young one by telling what has changed of late. Who
        has just started lacks much, and waits for less."""
        if not digest:
            return  # an ack that was passed on
        mine = self._swim.digest
        if mine != self._digest:
            self._digest, self._changed_at = mine, now
        if digest == mine:
            self._agreed_at = now
        elif now - self._agreed_at > self._patience_s(now):
            self._agreed_at = now
            self._ask(GOSSIP_SCOPE, member.node_id)
        elif now - self._told_at > self._timing.round_period_s:
            self._told_at = now
            self._send_recent(member, now)

    def _patience_s(self, now: float) -> float:
        """A quarter of the time that it has been there, within bounds, and as long as news keeps coming."""
        age_s = now - self._started_at
        patience_s = max(age_s / 4, self._timing.first_sync_s)
        return min(patience_s + max(self._changed_at - self._agreed_at, 0.0), self._timing.sync_period_s)

    def _send_recent(self, member: Member, now: float) -> None:
        frames, room = [], self._out.room
        for rumor in self._swim.recent(now - self._timing.recent_s):
            frame = messages.rumor_frame(rumor)
            if (room := room - len(frame)) < 0:
                break
            frames.append(frame)
        self._out.send(GOSSIP_SCOPE, member, b"".join(frames))

    def table(self, network: Network, member: Member, digest: int, now: float) -> None:
        """The sender's table has that digest. While news is on its way they differ anyway: then this node
        asks what it lacks only now and then."""
        if member.node_id not in network.peers:
            return
        if digest == network.digest:
            network.agreed_at = now
            return
        if network.broadcast and now - network.compared_at < self._timing.sync_period_s:
            return
        network.compared_at = now
        network.counters["tables_compared"] += 1
        vector = network.vector(self._out.room)
        if network.agreed_at and (vector.whole or now - network.agreed_at < self._timing.sync_period_s):
            self._out.send(network.id, member, messages.vector_frame(vector))
        else:
            network.agreed_at = now
            self._ask(network.id, member.node_id)

    def catch_up(self, network: Network, node_id: str) -> None:
        """A peer is there again. What either told meanwhile was lost, and a task that ended would get
        connections until a ping happens to show it."""
        if node_id in network.peers and (member := self._swim.members.get(node_id)) is not None:
            self._out.send(network.id, member, messages.vector_frame(network.vector_between(node_id)))

    def answer_vector(self, network: Network, member: Member, vector: pb.Vector, now: float) -> None:
        """Tell what is lacking there; ask for what is lacking here, if it may be asked."""
        if member.node_id not in network.peers or network.disputes(vector, now):
            return
        for body in packed(network.repairs(vector), self._out.room):
            self._out.send(network.id, member, body)
        if vector.answer and (lacking := network.lacking(vector)) is not None:
            self._out.send(network.id, member, messages.vector_frame(lacking))
