"""Syncs by TCP: two nodes find out what one of them lacks. Here: the tickets of those under way, and the
bodies."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from google.protobuf.message import Message

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.gossip.limits import MAX_SYNC_BYTES, MAX_SYNCS_PER_SCOPE
from swarmnet.core.network.gossip.messages import parse
from swarmnet.core.network.gossip.wire_ids import Malformed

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


class Tickets:
    """The syncs under way: each is redeemed once, by a reply or by the news that there is none."""

    def __init__(self) -> None:
        self._number = 0
        self._open: dict[int, Ticket] = {}

    def __len__(self) -> int:
        return len(self._open)

    def issue(self, scope: str, node_id: str) -> Ticket | None:
        """None if one with that node is under way, or too many are."""
        if self.under_way(scope) >= MAX_SYNCS_PER_SCOPE or (scope, node_id) in (
            (each.scope, each.node_id) for each in self._open.values()
        ):
            return None
        self._number += 1
        ticket = self._open[self._number] = Ticket(self._number, scope, node_id)
        return ticket

    def under_way(self, scope: str) -> int:
        return sum(each.scope == scope for each in self._open.values())

    def get(self, number: int) -> Ticket | None:
        return self._open.get(number)

    def redeem(self, number: int) -> Ticket | None:
        return self._open.pop(number, None)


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
