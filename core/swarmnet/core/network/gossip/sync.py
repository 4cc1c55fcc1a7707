"""Syncs by TCP, both sides: what one asks, answers and takes over, of the members and of each network's
table.

    ask -> SyncRequest -> begun(challenge) -> request ~~> answer(request, challenge) -> reply ~~>
    answered(reply)

The first request shows little: a digest, a vector. The reply has what is missing there, and says what is
missing here; if there is anything, some datagrams bring it, or a second sync if it is much. So two nodes that
have the same exchange a few bytes, at any size.
"""

from __future__ import annotations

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
from swarmnet.core.network.gossip.messages import packed, parse, rumor_frame
from swarmnet.core.network.gossip.network import Network
from swarmnet.core.network.gossip.outbox import Outbox, SyncRequest
from swarmnet.core.network.gossip.seal import OVERHEAD_BYTES, Opened, Refused, Sealer
from swarmnet.core.network.gossip.swim import Swim
from swarmnet.core.network.gossip.wire_ids import Malformed
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE

M = TypeVar("M", bound=Message)
_LENGTH: Final = struct.Struct("!I")
_ROOM: Final = MAX_SYNC_BYTES - 256
"""Less the seal's overhead, with some to spare."""


@dataclass(slots=True)
class Ticket:
    """A sync that this node has asked for: of which scope, and whose reply is awaited. `frames` is what the
    second request of a sync says; the first one's is made when it is begun, with that `digest`."""

    number: int
    scope: str
    node_id: str
    frames: Sequence[bytes] | None = None
    digest: int = 0
    challenge: bytes = b""


class Exchange:
    """`take_rumors` applies the rumors of a sync; False: some of them still wait."""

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
        """When one that was asked last had the same members."""

    def __len__(self) -> int:
        return len(self._tickets)

    def asks(self, scope: str) -> bool:
        """Whether a sync of that scope is under way."""
        return any(each.scope == scope for each in self._tickets.values())

    # -- who asks ------------------------------------------------------------------------------------------

    def ask(self, scope: str, node_id: str, address: str = "", frames: Sequence[bytes] | None = None) -> None:
        """Nothing if that is under way already, or cannot be. `frames`: what is lacking there."""
        member = self._swim.members.get(node_id)
        address = address or (member.address if member else "")
        if not address or not self._sealer.can_seal(scope):
            return
        peers = [each.node_id for each in self._tickets.values() if each.scope == scope]
        if len(peers) < MAX_SYNCS_PER_SCOPE and node_id not in peers:
            self._last_ticket += 1
            self._tickets[self._last_ticket] = Ticket(self._last_ticket, scope, node_id, frames)
            self._out.ask(SyncRequest(self._last_ticket, address))

    def begun(self, number: int, challenge: bytes) -> bytes | None:
        """The request to send; None if there is nothing to say any more."""
        ticket = self._tickets.get(number)
        if ticket is None or not self._sealer.can_seal(ticket.scope):
            return None
        ticket.challenge = challenge
        if ticket.scope == GOSSIP_SCOPE:
            ticket.digest = self._swim.digest
            said = self._introduction(ticket.node_id) if ticket.frames is None else ticket.frames
            body = cluster_body(number, ticket.digest, said)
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
        """This node, and what it holds against the one that is asked: only that one can refute it. Who was
        cut off has given up all others, and has nobody else to tell."""
        member = self._swim.members.get(node_id)
        accused = [] if member is None or member.state is State.ALIVE else [rumor_frame(member.rumor)]
        return [rumor_frame(self._swim.me), *accused]

    def answered(self, number: int, reply: bytes | None, now: float) -> str | None:
        """Who has proved to be there by this reply. Refused or Malformed if it is none."""
        ticket = self._tickets.pop(number, None)
        if ticket is None or reply is None:
            self._counters["syncs_failed"] += 1
            return None
        opened = self._sealer.open_reply(reply, ticket.node_id, ticket.challenge)
        if opened.scope != ticket.scope:
            raise Malformed("another scope's reply")
        if opened.scope == GOSSIP_SCOPE:
            self._cluster_answered(opened, ticket, now)
        else:
            self._network_answered(opened, ticket, now)
        self._counters["syncs_done"] += 1
        return opened.sender

    def _cluster_answered(self, opened: Opened, ticket: Ticket, now: float) -> None:
        head, frames = read(pb.ClusterSync, opened.body)
        _check(head.ticket, ticket)
        _, rumors = messages.cluster(frames)
        self._take_rumors(rumors, now, opened.sender)
        if head.members == self._swim.digest:
            self.agreed_at = now
        if ticket.frames is not None or head.members in (ticket.digest, self._swim.digest):
            return
        if lacking := self._swim.untold({each.node_id for each in rumors}):
            self._tell(ticket, lacking)

    def _network_answered(self, opened: Opened, ticket: Ticket, now: float) -> None:
        head, frames = read(pb.NetworkSync, opened.body)
        _check(head.ticket, ticket)
        network = self._networks.get(opened.scope)
        if network is None:
            return
        deltas, _ = messages.network(frames)
        network.sync(deltas, opened.sender)
        network.agreed_at = now
        if ticket.frames is None and (lacking := network.repairs(head.vector, MAX_ENTRIES)):
            self._tell(ticket, lacking)

    def _tell(self, ticket: Ticket, lacking: Sequence[bytes]) -> None:
        """The one that was asked, what it lacks."""
        bodies = list(packed(lacking, MIN_DATAGRAM_BYTES - OVERHEAD_BYTES))
        member = self._swim.members.get(ticket.node_id)
        if len(bodies) > MAX_REPAIR_DATAGRAMS:
            self.ask(ticket.scope, ticket.node_id, frames=lacking)
        elif member is not None:
            for body in bodies:
                self._out.send(ticket.scope, member, body)

    # -- who is asked --------------------------------------------------------------------------------------

    def answer(self, request: bytes, challenge: bytes, now: float) -> tuple[str, bytes]:
        """Who asked, and the reply. Refused or Malformed if it is no request."""
        opened = self._sealer.open_request(request, challenge)
        if not self._sealer.can_seal(opened.scope):
            raise Malformed("nothing to answer with")
        if opened.scope == GOSSIP_SCOPE:
            reply = self._cluster_reply(opened, now)
        else:
            reply = self._network_reply(opened, now)
        self._counters["syncs_answered"] += 1
        return opened.sender, self._sealer.seal_reply(opened.scope, reply, opened.to, challenge)

    def _cluster_reply(self, opened: Opened, now: float) -> bytes:
        head, frames = read(pb.ClusterSync, opened.body)
        _, rumors = messages.cluster(frames)
        heard_all = self._take_rumors(rumors, now, opened.sender)
        digest = self._swim.digest
        is_short = digest == head.members or not heard_all  # who tells so much has asked before
        said = [rumor_frame(self._swim.me)] if is_short else self._swim.frames()
        return cluster_body(head.ticket, digest, said)

    def _network_reply(self, opened: Opened, now: float) -> bytes:
        head, frames = read(pb.NetworkSync, opened.body)
        network = self._networks.get(opened.scope)
        if network is None:
            raise Malformed("not on that network")
        deltas, _ = messages.network(frames)
        network.sync(deltas, opened.sender)
        network.disputes(head.vector, now)
        lacking = network.repairs(head.vector, MAX_ENTRIES) if head.HasField("vector") else []
        return network_body(head.ticket, network.lacking(head.vector), lacking)


def _check(number: int, ticket: Ticket) -> None:
    if number != ticket.number:
        raise Malformed("another request's reply")


def cluster_body(ticket: int, digest: int, rumors: Iterable[bytes]) -> bytes:
    """`rumors`: their frames, of which go as many as there is room for."""
    return _body(pb.ClusterSync(ticket=ticket, members=digest), rumors)


def network_body(ticket: int, vector: pb.Vector | None, deltas: Iterable[bytes] = ()) -> bytes:
    """`deltas`: their frames, of which go as many as there is room for."""
    return _body(pb.NetworkSync(ticket=ticket, vector=vector), deltas)


def read(head: type[M], body: bytes) -> tuple[M, bytes]:
    """The head, and the frames behind it. Malformed if it is not whole."""
    if len(body) < _LENGTH.size or len(body) < (end := _LENGTH.size + _LENGTH.unpack_from(body)[0]):
        raise Malformed("sync")
    return parse(head, body[_LENGTH.size : end]), body[end:]


def fitting(frames: Iterable[bytes], taken: int = 0) -> bytes:
    """The first frames, as many as fit beside `taken` bytes."""
    parts, room = [], _ROOM - taken
    for frame in frames:
        room -= len(frame)
        if room < 0:
            break
        parts.append(frame)
    return b"".join(parts)


def _body(head: Message, frames: Iterable[bytes]) -> bytes:
    said = head.SerializeToString()
    return _LENGTH.pack(len(said)) + said + fitting(frames, len(said))
