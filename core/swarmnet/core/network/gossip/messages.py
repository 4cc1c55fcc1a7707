"""Bodies of gossip messages: what gossip.proto says and what it cannot say (lengths, forms) is checked here.

Nothing but checked values leaves this module; Malformed means that the whole message is to be dropped.

A body is made of frames one behind the other, each about one thing. So news rides along on whatever goes
anyway, and is read without a schema. The layout stands in gossip.proto.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import ip_address
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.endpoints import (
    MAX_SIGNATURE_BYTES,
    MIN_SIGNATURE_BYTES,
    Endpoint,
    mac_of_packed,
    number_of,
)
from swarmnet.core.network.gossip.limits import MAX_DECODED, MAX_DELTA_BYTES, MAX_META_BYTES
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.table import Delta, Entry
from swarmnet.core.network.gossip.wire_ids import Malformed, check_address, pack_id, unpack_id
from swarmnet.core.network.keys.vouchers import VOUCHER_BYTES

PING: Final = 1
ACK: Final = 2
NACK: Final = 3
PING_REQUEST: Final = 4
RUMOR: Final = 5
DELTA: Final = 6
VECTOR: Final = 7

_HEAD: Final = struct.Struct("!BH")
FRAME_HEAD_BYTES: Final = _HEAD.size
_PING: Final = struct.Struct("!IIII")
_ACK: Final = struct.Struct("!II")
_PING_FRAME: Final = struct.Struct("!BHIIII")
_ACK_FRAME: Final = struct.Struct("!BHII")
_NUMBER: Final = struct.Struct("!I")

M = TypeVar("M", bound=Message)
_MAX_COUNTER: Final = 1 << 63
_SIGNATURE_BYTES: Final = 64
_SIGNED: Final = ((0, 0), (VOUCHER_BYTES, _SIGNATURE_BYTES))
_SEAL: Final = b"\x82\x05\x40"
"""How TableDelta.signature begins: field 80, 64 bytes."""
_SEAL_BYTES: Final = len(_SEAL) + _SIGNATURE_BYTES
_AROUND_BYTES: Final = 96 + _SEAL_BYTES
"""What a delta has beside its entries, at most."""


class Question(ABC):
    """A question or an answer. Two that say the same are equal."""

    @abstractmethod
    def frame(self) -> bytes:
        """The entry's bytes in the body of a message."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Question) and self.frame() == other.frame()

    def __hash__(self) -> int:
        return hash(self.frame())


class Ping(Question):
    """Asks for an ack with the same number. What the sender has, in passing: digests of the members that are
    there, and of the table of one network, by its short tag; 0: none."""

    def __init__(self, sequence: int, members: int = 0, network: int = 0, table: int = 0) -> None:
        self.sequence = sequence
        self.members = members
        self.network = network
        self.table = table

    def frame(self) -> bytes:
        return _PING_FRAME.pack(PING, _PING.size, self.sequence, self.members, self.network, self.table)


class Ack(Question):
    def __init__(self, sequence: int, members: int = 0) -> None:
        self.sequence = sequence
        self.members = members

    def frame(self) -> bytes:
        return ack_frame(self.sequence, self.members)


class Nack(Question):
    """I am well, the target did not answer me."""

    def __init__(self, sequence: int) -> None:
        self.sequence = sequence

    def frame(self) -> bytes:
        return frame(NACK, _NUMBER.pack(self.sequence))


class PingRequest(Question):
    """Ping the target for me, and pass on its ack."""

    def __init__(self, sequence: int, target: str) -> None:
        self.sequence = sequence
        self.target = target

    def frame(self) -> bytes:
        return frame(PING_REQUEST, _NUMBER.pack(self.sequence) + pack_id(self.target))


def frame(kind: int, content: bytes) -> bytes:
    return _HEAD.pack(kind, len(content)) + content


def ack_frame(sequence: int, members: int) -> bytes:
    """The frame of an Ack, encoded directly: every ping is answered with one."""
    return _ACK_FRAME.pack(ACK, _ACK.size, sequence, members)


def question(kind: int, content: bytes) -> Question:
    """Malformed if that is none."""
    try:
        if kind == PING:
            sequence, members, network, table = _PING.unpack(content)
            return Ping(sequence, members, network, table)
        if kind == ACK:
            sequence, members = _ACK.unpack(content)
            return Ack(sequence, members)
        if kind == NACK:
            return Nack(*_NUMBER.unpack(content))
        if kind == PING_REQUEST:
            return PingRequest(_NUMBER.unpack(content[:4])[0], unpack_id(content[4:]))
    except struct.error as error:
        raise Malformed("length") from error
    raise Malformed("kind")


def packed(frames: Iterable[bytes], room: int) -> Iterator[bytes]:
    """Bodies of at most `room` bytes."""
    parts, size = list[bytes](), 0
    for piece in frames:
        size += len(piece)
        if size > room and parts:
            yield b"".join(parts)
            parts, size = [], len(piece)
        parts.append(piece)
    if parts:
        yield b"".join(parts)


def split(body: bytes, start: int = 0) -> list[tuple[int, bytes]]:
    """(kind, content) of each; Malformed if the last one is not whole."""
    frames, end = [], len(body)
    while start < end:
        head, start = start, start + 3
        if start > end:
            raise Malformed("frame")
        stop = start + (body[head + 1] << 8 | body[head + 2])
        frames.append((body[head], body[start:stop]))
        start = stop
    if start != end:
        raise Malformed("frame")
    return frames


def parse(kind: type[M], body: bytes) -> M:
    try:
        return kind.FromString(body)
    except DecodeError as error:
        raise Malformed(kind.DESCRIPTOR.name) from error


def cluster(body: bytes) -> tuple[Question | None, list[Rumor]]:
    """What a datagram says to all workers: at most one question or answer, and rumors."""
    said, heard = None, []
    for kind, content in split(body):
        if kind == RUMOR:
            heard.append(rumor(content))
        elif said is None:
            said = question(kind, content)
        else:
            raise Malformed("two questions")
    return said, heard


def network(body: bytes) -> tuple[list[bytes], pb.Vector | None]:
    """What a datagram says to those on a network: deltas, not looked at yet, and a vector."""
    deltas, vector = [], None
    for kind, content in split(body):
        if kind == DELTA:
            deltas.append(content)
        elif kind == VECTOR and vector is None:
            vector = parse(pb.Vector, content)
        else:
            raise Malformed("kind")
    return deltas, vector


@lru_cache(MAX_DECODED)
def rumor(raw: bytes) -> Rumor:
    """Malformed for anything else than a whole rumor. The same bytes come again and again."""
    message = parse(pb.Rumor, raw)
    if not State.ALIVE <= message.state <= State.LEFT or message.incarnation >= _MAX_COUNTER:
        raise Malformed("rumor")
    if len(message.meta) > MAX_META_BYTES:
        raise Malformed("meta")
    if (len(message.voucher), len(message.signature)) not in _SIGNED:
        raise Malformed("signature")
    by = unpack_id(message.suspected_by) if message.suspected_by else ""
    return Rumor(
        unpack_id(message.node_id),
        check_address(message.address),
        message.incarnation,
        State(message.state),
        by,
        message.boot,
        message.meta,
        message.voucher,
        message.signature,
    )


@lru_cache(MAX_DECODED)
def rumor_frame(rumor: Rumor) -> bytes:
    message = pb.Rumor(
        node_id=pack_id(rumor.node_id),
        address=rumor.address,
        incarnation=rumor.incarnation,
        state=pb.MemberState.ValueType(rumor.state),
        suspected_by=pack_id(rumor.suspected_by),
        boot=rumor.boot,
        meta=rumor.meta,
        voucher=rumor.voucher,
        signature=rumor.signature,
    )
    return frame(RUMOR, message.SerializeToString())


@lru_cache(MAX_DECODED)
def delta(network_id: str, raw: bytes) -> Delta:
    """The delta as told, not yet believed: its entries' signatures are the network's business."""
    message = parse(pb.TableDelta, raw)
    if not 0 < message.until < _MAX_COUNTER or not 0 < message.span <= message.until:
        raise Malformed("time")
    if message.rest >= _MAX_COUNTER - message.until:
        raise Malformed("time")
    owner, since = unpack_id(message.owner), message.until - message.span
    entries = [_entry(network_id, owner, message.until, since, each) for each in message.entries]
    return Delta(owner, since, message.until, tuple(entries), message.rest)


def split_signature(raw: bytes) -> tuple[bytes, bytes]:
    """A delta's content, and its owner's signature, which stands behind it; empty if there is none."""
    if raw[-_SEAL_BYTES:-_SIGNATURE_BYTES] != _SEAL:
        return raw, b""
    return raw[:-_SEAL_BYTES], raw[-_SIGNATURE_BYTES:]


def with_signature(raw: bytes, signature: bytes) -> bytes:
    return raw + _SEAL + signature if signature else raw


def vector_frame(vector: pb.Vector) -> bytes:
    return frame(VECTOR, vector.SerializeToString())


def _entry(network_id: str, owner: str, until: int, since: int, message: pb.TableEntry) -> Entry:
    time, endpoint_id = until - message.before, unpack_id(message.task_id)
    if time <= since:
        raise Malformed("time")
    if message.deleted:
        return Entry(owner, endpoint_id, time)
    size = len(message.signature)
    if len(message.ip) not in (4, 16) or not MIN_SIGNATURE_BYTES <= size <= MAX_SIGNATURE_BYTES:
        raise Malformed("entry")
    if len(message.mac) not in (0, 6):
        raise Malformed("mac")
    ip = ip_address(message.ip)
    mac = message.mac.hex(":") or mac_of_packed(message.ip)
    number = number_of(message.signature)
    endpoint = Endpoint(network_id, endpoint_id, ip, mac, owner, not message.idle, number, message.superseded)
    return Entry(owner, endpoint_id, time, endpoint, message.signature)


def delta_frames(change: Delta) -> list[tuple[Delta, bytes]]:
    """The delta in pieces that fit any datagram, each with its frame.

    Each piece goes on where the one before ended, the last one up to the delta's end. A whole needs no
    tombstones when it is one piece. When it is several, somebody may hear a later one only, in the place of
    an ordinary delta.
    """
    if not change.since and any(each.deleted for each in change.entries):
        live = _pieces(change._replace(entries=tuple(each for each in change.entries if not each.deleted)))
        if len(live) == 1:
            return live
    return _pieces(change)


def _pieces(change: Delta) -> list[tuple[Delta, bytes]]:
    pieces: list[tuple[Delta, bytes]] = []
    since, taken, size = change.since, list[Entry](), 0
    for entry in sorted(change.entries, key=lambda each: each.time):
        room = len(entry.signature) + len(entry.endpoint_id) + 48
        if taken and size + room > MAX_DELTA_BYTES - _AROUND_BYTES:
            rest = 0 if since else change.until - taken[-1].time
            pieces.append(_framed(Delta(change.owner, since, taken[-1].time, tuple(taken), rest)))
            since, taken, size = taken[-1].time, [], 0
        taken.append(entry)
        size += room
    pieces.append(_framed(Delta(change.owner, since, change.until, tuple(taken))))
    return pieces


def _framed(change: Delta) -> tuple[Delta, bytes]:
    message = pb.TableDelta(owner=pack_id(change.owner), until=change.until, span=change.until - change.since)
    message.rest = change.rest
    message.entries.extend(_of_entry(each, change.until) for each in change.entries)
    return change, frame(DELTA, message.SerializeToString())


def _of_entry(entry: Entry, until: int) -> pb.TableEntry:
    message = pb.TableEntry(task_id=pack_id(entry.endpoint_id), before=until - entry.time)
    if entry.endpoint is None:
        message.deleted = True
    else:
        message.ip = entry.endpoint.ip.packed
        if entry.endpoint.mac != mac_of_packed(entry.endpoint.ip.packed):
            message.mac = bytes.fromhex(entry.endpoint.mac.replace(":", ""))
        message.signature = entry.signature
        message.idle = not entry.endpoint.serving
        message.superseded = entry.endpoint.superseded
    return message
