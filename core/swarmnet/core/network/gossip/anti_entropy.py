"""Anti-entropy: detect differing state by the digests in pings and acks, and repair it.

members   a recent difference: send the latest changes in one datagram; a lasting one: sync over TCP
tables    send the version vector in one datagram and get deltas back; sync over TCP the first time, or
          if the vector does not fit
rejoins   when a peer comes back, immediately compare the two rows that it and this node own
floors    ask an owner for its row until the row is as new as this node has known it before
"""

from collections.abc import Callable, Mapping
from math import inf

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.limits import MAX_ROW_REQUESTS
from swarmnet.core.network.gossip.members import Member
from swarmnet.core.network.gossip.messages import Ping, pack_frames
from swarmnet.core.network.gossip.network import Network
from swarmnet.core.network.gossip.outbox import Outbox
from swarmnet.core.network.gossip.randomness import Randomness, sample_up_to
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.gossip.wire_ids import handle_number
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE


class AntiEntropy:
    """Compares digests with peers and starts repairs. `start_sync(scope, node id)` starts a TCP sync."""

    def __init__(
        self,
        *,
        swim: Swim,
        networks: Mapping[str, Network],
        timing: Timing,
        out: Outbox,
        start_sync: Callable[[str, str], None],
    ) -> None:
        self._swim = swim
        self._networks = networks
        self._timing = timing
        self._out = out
        self._start_sync = start_sync
        self._agreed_at = 0.0
        self._started_at = 0.0
        self._changed_at = 0.0
        self._digest = 0
        self._recent_sent_at = 0.0

    def start(self, now: float) -> None:
        self._agreed_at = self._started_at = now

    def ping(self, target: str, sequence: int, has_keys: Callable[[str], bool]) -> Ping:
        """Return a ping with the membership digest and the digest of one shared network, chosen in turn."""
        shared = [n for n in self._networks.values() if target in n.peers and has_keys(n.id)]
        if shared:
            network = shared[sequence % len(shared)]
            return Ping(sequence, self._swim.digest, network.tag, network.digest)
        return Ping(sequence, self._swim.digest)

    def compare_members(self, member: Member, digest: int, now: float) -> None:
        """Compare a member's membership digest with this node's, and repair a difference.

        A recent difference is repaired by sending the latest changes, a lasting one by a TCP sync.
        """
        if not digest:
            return  # a relayed ack has no digest
        if self._swim.joining and self._swim.is_growing(now):
            return  # the joiner is already fetching the list
        mine = self._swim.digest
        if mine != self._digest:
            self._digest, self._changed_at = mine, now
        if digest == mine:
            self._agreed_at = now
        elif now - self._agreed_at > self._sync_delay_s(now):
            self._agreed_at = now
            self._start_sync(GOSSIP_SCOPE, member.node_id)
        elif now - self._recent_sent_at > self._timing.round_period_s:
            self._recent_sent_at = now
            self._send_recent(member, now)

    def _sync_delay_s(self, now: float) -> float:
        """Return how long membership digests may differ before this node starts a TCP sync.

        The delay is a quarter of the uptime, because a new node lacks the most. It grows while updates keep
        arriving, and is bounded.
        """
        age_s = now - self._started_at
        delay_s = max(age_s / 4, self._timing.first_sync_s)
        return min(delay_s + max(self._changed_at - self._agreed_at, 0.0), self._timing.sync_period_s)

    def _send_recent(self, member: Member, now: float) -> None:
        frames, room = [], self._out.room
        for rumor in self._swim.recent(now - self._timing.recent_s):
            frame = messages.rumor_frame(rumor)
            if (room := room - len(frame)) < 0:
                break
            frames.append(frame)
        self._out.send(GOSSIP_SCOPE, member, b"".join(frames))

    def compare_table(self, network: Network, member: Member, digest: int, now: float) -> None:
        """Compare a member's table digest with this node's, and request the missing deltas if they differ.

        Digests are expected to differ while updates are queued, so requests are then rate limited.
        """
        if member.node_id not in network.peers:
            return
        if digest == network.digest:
            network.agreed_at = now
            return
        busy = bool(network.broadcast) or network.advertisements.due < inf
        if busy and now - network.compared_at < self._timing.sync_period_s:
            return
        network.compared_at = now
        network.counters["tables_compared"] += 1
        vector = network.vector(self._out.room)
        if network.agreed_at and (vector.whole or now - network.agreed_at < self._timing.sync_period_s):
            self._out.send(network.id, member, messages.vector_frame(vector))
        else:
            network.agreed_at = now
            self._start_sync(network.id, member.node_id)

    def catch_up(self, network: Network, node_id: str) -> None:
        """Exchange missed updates with a peer that has come back.

        Otherwise a removed endpoint would get connections until a ping happens to reveal the difference.
        """
        if node_id in network.peers and (member := self._swim.members.get(node_id)) is not None:
            self._out.send(network.id, member, messages.vector_frame(network.vector_between(node_id)))

    def request_rows(self, network: Network, randomness: Randomness, now: float) -> None:
        """Ask some of the owners whose rows are below their floors."""
        owners = network.take_awaited_owners(now + self._timing.request_period_s)
        for owner in sample_up_to(randomness, owners, MAX_ROW_REQUESTS):
            if (member := self._swim.members.get(owner)) is not None:
                for vector in network.requests(owner):
                    self._out.send(network.id, member, messages.vector_frame(vector))

    def request_first_rows(self, network: Network, randomness: Randomness, now: float) -> None:
        """Ask some of the owners whose rows this node's first task waits for."""
        owners = network.first_rows.take_owners(network.lacks_row, now)
        for owner in sample_up_to(randomness, owners, MAX_ROW_REQUESTS):
            if (member := self._swim.members.get(owner)) is not None:
                deltas, even_if_empty = map(messages.vector_frame, network.requests(owner))
                self._out.send(network.id, member, deltas)
                if network.first_rows.wants_empty_rows(now):
                    self._out.send(network.id, member, even_if_empty)

    def answer_vector(self, network: Network, member: Member, vector: pb.Vector, now: float) -> None:
        """Send a peer the endpoint updates that it lacks, according to its version vector.

        If the peer asks for an answer, also send a version vector that shows the updates this node lacks.
        """
        if (
            member.node_id not in network.peers
            or network.matches(vector)
            or network.refute_vector(vector, now)
        ):
            return
        for body in pack_frames(network.repairs(vector, member.node_id), self._out.room):
            self._out.send(network.id, member, body)
        if vector.answer and (lacking := network.lacking(vector)) is not None:
            self._out.send(network.id, member, messages.vector_frame(lacking))
            if not vector.whole:
                # Ask other peers too, in case this request or its reply is lost.
                for owner in sorted(set(map(handle_number, network.peers)).intersection(lacking.owners)):
                    network.advertisements.add(owner, now)

    def advertise(self, network: Network, now: float) -> None:
        """Send a few peers the versions of the rows that recently changed."""
        body = messages.vector_frame(network.advertisement(self._out.room, now))
        for member in network.fanout.of(network.targets(self._swim.members), self._timing.busy_fanout):
            self._out.send(network.id, member, body)
