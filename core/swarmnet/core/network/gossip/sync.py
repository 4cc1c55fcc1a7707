"""Push/pull state sync over TCP, for the member list and for each network's table.

  caller:    start -> SyncRequest -> build_request(challenge)           handle_reply(reply)
  listener:                                      handle_request(request, challenge)

The first request carries only a digest or a version vector. The reply has what the caller lacks and shows
what the listener lacks. The caller sends that in a few datagrams, or in a second sync if it is large. Two
nodes with equal state therefore exchange only a few bytes, at any cluster size.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, TypeVar

from google.protobuf.message import Message

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.limits import (
    MAX_ENTRIES,
    MAX_REPAIR_DATAGRAMS,
    MAX_SYNC_BYTES,
    MAX_SYNCS_PER_SCOPE,
    MIN_DATAGRAM_BYTES,
)
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.messages import pack_frames, parse, rumor_frame
from swarmnet.core.network.gossip.network import Network
from swarmnet.core.network.gossip.outbox import Outbox, SyncRequest
from swarmnet.core.network.gossip.seal import OVERHEAD_BYTES, Opened, Refused, Sealer
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.wire_ids import Malformed
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE

M = TypeVar("M", bound=Message)
_LENGTH: Final = struct.Struct("!I")
_ROOM: Final = MAX_SYNC_BYTES - 256
"""The largest sync body: the message limit minus the sealing overhead and a margin."""


@dataclass(slots=True)
class Ticket:
    """An outgoing gossip state sync with `node_id` that awaits its reply.

    `frames` is the payload of a follow-up sync, and None for a first one. `digest` is the membership digest
    that the request carried.
    """

    number: int
    scope: str
    node_id: str
    frames: Sequence[bytes] | None = None
    digest: int = 0
    challenge: bytes = b""


class Syncer:
    """Runs both sides of state syncs, without I/O.

    `take_rumors` applies a sync's rumors, and returns False if it left some queued.
    """

    def __init__(
        self,
        *,
        sealer: Sealer,
        swim: Swim,
        networks: Mapping[str, Network],
        take_rumors: Callable[[Sequence[Rumor], float, str], bool],
        counters: Counter[str],
        out: Outbox,
    ) -> None:
        self._sealer = sealer
        self._swim = swim
        self._networks = networks
        self._take_rumors = take_rumors
        self._counters = counters
        self._out = out
        self._tickets: dict[int, Ticket] = {}
        self._last_ticket = 0
        self.agreed_at = -inf
        """The time at which an outgoing sync last found the same member list on the peer."""

    def __len__(self) -> int:
        return len(self._tickets)

    def peers(self, scope: str) -> list[str]:
        """Return the nodes with which an outgoing sync of the key scope is in progress."""
        return [each.node_id for each in self._tickets.values() if each.scope == scope]

    # Caller

    def start(
        self, scope: str, node_id: str, address: str = "", frames: Sequence[bytes] | None = None
    ) -> None:
        """Start a sync with a node. If `frames` is given, send those instead of comparing state.

        Do nothing without an address or a key, if a sync with the node is in progress, or if too many are.
        """
        member = self._swim.members.get(node_id)
        address = address or (member.address if member else "")
        if not address or not self._sealer.can_seal(scope):
            return
        peers = self.peers(scope)
        if len(peers) < MAX_SYNCS_PER_SCOPE and node_id not in peers:
            self._last_ticket += 1
            self._tickets[self._last_ticket] = Ticket(self._last_ticket, scope, node_id, frames)
            self._out.request_sync(SyncRequest(self._last_ticket, address))

    def build_request(self, number: int, challenge: bytes) -> bytes | None:
        """Return the encrypted request of sync `number` for the peer's challenge, or None to abort it."""
        ticket = self._tickets.get(number)
        if ticket is None or not self._sealer.can_seal(ticket.scope):
            return None
        ticket.challenge = challenge
        if ticket.scope == GOSSIP_SCOPE:
            ticket.digest = self._swim.digest
            payload = self._introduction(ticket.node_id) if ticket.frames is None else ticket.frames
            body = cluster_body(number, ticket.digest, payload)
        elif (network := self._networks.get(ticket.scope)) is not None:
            vector = network.vector(MAX_SYNC_BYTES) if ticket.frames is None else None
            body = network_body(number, vector, ticket.frames or ())
        else:
            return None
        try:
            return self._sealer.seal_request(ticket.scope, body, ticket.node_id, challenge)
        except Refused as refused:
            self._counters[refused.why.value] += 1
            return None

    def _introduction(self, node_id: str) -> list[bytes]:
        """Return the SWIM updates that open a sync: this node's state, and the peer's unless it is alive.

        The peer can then refute that state. A node that was partitioned has declared all others dead, and has
        no other way to inform them.
        """
        member = self._swim.members.get(node_id)
        accused = [] if member is None or member.state is State.ALIVE else [rumor_frame(member.rumor)]
        return [rumor_frame(self._swim.me), *accused]

    def handle_reply(self, number: int, reply: bytes | None, now: float) -> str | None:
        """Apply the reply to a sync and return the peer's id, or None if the sync failed.

        Raise Refused or Malformed if the reply is invalid.
        """
        ticket = self._tickets.pop(number, None)
        if ticket is None or reply is None:
            self._counters["syncs_failed"] += 1
            return None
        opened = self._sealer.open_reply(reply, ticket.node_id, ticket.challenge)
        if opened.scope != ticket.scope:
            raise Malformed("gossip sync reply is for another key scope than its request")
        if opened.scope == GOSSIP_SCOPE:
            self._apply_cluster_reply(opened, ticket, now)
        else:
            self._apply_network_reply(opened, ticket, now)
        self._counters["syncs_done"] += 1
        return opened.sender

    def _apply_cluster_reply(self, opened: Opened, ticket: Ticket, now: float) -> None:
        head, frames = parse_body(pb.ClusterSync, opened.body)
        _check_ticket(head.ticket, ticket)
        _, rumors = messages.parse_cluster(frames)
        self._take_rumors(rumors, now, opened.sender)
        if head.members == self._swim.digest:
            self.agreed_at = now
        if ticket.frames is not None or head.members in (ticket.digest, self._swim.digest):
            return
        if lacking := self._swim.missing_frames({each.node_id for each in rumors}):
            self._send_missing(ticket, lacking)

    def _apply_network_reply(self, opened: Opened, ticket: Ticket, now: float) -> None:
        head, frames = parse_body(pb.NetworkSync, opened.body)
        _check_ticket(head.ticket, ticket)
        network = self._networks.get(opened.scope)
        if network is None:
            return
        deltas, _ = messages.parse_network(frames)
        network.enqueue_deltas(deltas, opened.sender)
        network.agreed_at = now
        if ticket.frames is None and (lacking := network.repairs(head.vector, opened.sender, MAX_ENTRIES)):
            self._send_missing(ticket, lacking)

    def _send_missing(self, ticket: Ticket, lacking: Sequence[bytes]) -> None:
        """Send a state sync's peer the updates that it lacks: in datagrams, or in a second sync if many."""
        bodies = list(pack_frames(lacking, MIN_DATAGRAM_BYTES - OVERHEAD_BYTES))
        member = self._swim.members.get(ticket.node_id)
        if len(bodies) > MAX_REPAIR_DATAGRAMS:
            self.start(ticket.scope, ticket.node_id, frames=lacking)
        elif member is not None:
            for body in bodies:
                self._out.send(ticket.scope, member, body)

    # Listener

    def handle_request(self, request: bytes, challenge: bytes, now: float) -> tuple[str, bytes]:
        """Apply a sync request. Return the caller's id and the reply, or raise Refused or Malformed."""
        opened = self._sealer.open_request(request, challenge)
        if not self._sealer.can_seal(opened.scope):
            raise Malformed("cannot answer a gossip sync: its key scope has no current key")
        if opened.scope == GOSSIP_SCOPE:
            reply = self._cluster_reply(opened, now)
        else:
            reply = self._network_reply(opened, now)
        self._counters["syncs_answered"] += 1
        return opened.sender, self._sealer.seal_reply(opened.scope, reply, opened.to, challenge)

    def _cluster_reply(self, opened: Opened, now: float) -> bytes:
        head, frames = parse_body(pb.ClusterSync, opened.body)
        _, rumors = messages.parse_cluster(frames)
        applied_all = self._take_rumors(rumors, now, opened.sender)
        digest = self._swim.digest
        is_short = digest == head.members or not applied_all  # a large request is a follow-up
        payload = [rumor_frame(self._swim.me)] if is_short else self._swim.frames()
        return cluster_body(head.ticket, digest, payload)

    def _network_reply(self, opened: Opened, now: float) -> bytes:
        head, frames = parse_body(pb.NetworkSync, opened.body)
        network = self._networks.get(opened.scope)
        if network is None:
            raise Malformed("gossip sync request is for a network that this node is not on")
        deltas, _ = messages.parse_network(frames)
        network.enqueue_deltas(deltas, opened.sender)
        network.refute_vector(head.vector, now)
        lacking = network.repairs(head.vector, opened.sender, MAX_ENTRIES) if head.HasField("vector") else []
        return network_body(head.ticket, network.lacking(head.vector), lacking)


def _check_ticket(number: int, ticket: Ticket) -> None:
    if number != ticket.number:
        raise Malformed("gossip sync reply belongs to another request")


def cluster_body(ticket: int, digest: int, rumors: Iterable[bytes]) -> bytes:
    """Encode the body of a member list sync, with as many of the encoded SWIM updates as fit."""
    return _body(pb.ClusterSync(ticket=ticket, members=digest), rumors)


def network_body(ticket: int, vector: pb.Vector | None, deltas: Iterable[bytes] = ()) -> bytes:
    """Encode the body of an endpoint table sync, with as many of the encoded deltas as fit."""
    return _body(pb.NetworkSync(ticket=ticket, vector=vector), deltas)


def parse_body(head: type[M], body: bytes) -> tuple[M, bytes]:
    """Split a sync body into its parsed head and its frames, or raise Malformed."""
    if len(body) < _LENGTH.size or len(body) < (end := _LENGTH.size + _LENGTH.unpack_from(body)[0]):
        raise Malformed("sync")
    return parse(head, body[_LENGTH.size : end]), body[end:]


def join_fitting(frames: Iterable[bytes], taken: int = 0) -> bytes:
    """Concatenate the leading frames that fit in a sync body of which `taken` bytes are already used."""
    parts, room = [], _ROOM - taken
    for frame in frames:
        room -= len(frame)
        if room < 0:
            break
        parts.append(frame)
    return b"".join(parts)


def _body(head: Message, frames: Iterable[bytes]) -> bytes:
    payload = head.SerializeToString()
    return _LENGTH.pack(len(payload)) + payload + join_fitting(frames, len(payload))
