"""Encoding and validation of gossip message bodies. gossip.proto describes the layout.

A body is a sequence of independent frames, so updates can be piggybacked on any datagram and split without a
schema. The parsers also check what the schema cannot express, such as lengths, and return only valid values.
Malformed means that the whole message must be dropped.
"""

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
    signed_names,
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
_SIGNATURE_SIZES: Final = ((0, 0), (VOUCHER_BYTES, _SIGNATURE_BYTES))
_SIGNATURE_TAG: Final = b"\x82\x05\x40"
"""The protobuf prefix of TableDelta.signature: field 80, length 64."""
_TRAILER_BYTES: Final = len(_SIGNATURE_TAG) + _SIGNATURE_BYTES
_DELTA_OVERHEAD_BYTES: Final = 96 + _TRAILER_BYTES
"""The largest size of a delta without its entries."""


class ProbeMessage(ABC):
    """A failure detector message: ping, ack, nack or ping request. Equality compares the encoding."""

    @abstractmethod
    def frame(self) -> bytes:
        """Return this message encoded as a frame."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ProbeMessage) and self.frame() == other.frame()

    def __hash__(self) -> int:
        return hash(self.frame())


class Ping(ProbeMessage):
    """A SWIM ping: a request for an ack with the same sequence number.

    It also carries the sender's digests: `members` of its member list, and `table` of its endpoint table for
    the network whose short tag is `network`. 0 means none.
    """

    def __init__(self, sequence: int, members: int, network: int = 0, table: int = 0) -> None:
        self.sequence = sequence
        self.members = members
        self.network = network
        self.table = table

    def frame(self) -> bytes:
        return _PING_FRAME.pack(PING, _PING.size, self.sequence, self.members, self.network, self.table)


class Ack(ProbeMessage):
    def __init__(self, sequence: int, members: int = 0) -> None:
        self.sequence = sequence
        self.members = members

    def frame(self) -> bytes:
        return ack_frame(self.sequence, self.members)


class Nack(ProbeMessage):
    """A reply to a ping request: the relay is healthy, but the target did not answer it (Lifeguard)."""

    def __init__(self, sequence: int) -> None:
        self.sequence = sequence

    def frame(self) -> bytes:
        return frame(NACK, _NUMBER.pack(self.sequence))


class PingRequest(ProbeMessage):
    """A request to ping `target` for the sender and to relay the ack: SWIM's indirect probe."""

    def __init__(self, sequence: int, target: str) -> None:
        self.sequence = sequence
        self.target = target

    def frame(self) -> bytes:
        return frame(PING_REQUEST, _NUMBER.pack(self.sequence) + pack_id(self.target))


def frame(kind: int, content: bytes) -> bytes:
    return _HEAD.pack(kind, len(content)) + content


def ack_frame(sequence: int, members: int) -> bytes:
    """Return the frame of an Ack without creating the object. This is a hot path."""
    return _ACK_FRAME.pack(ACK, _ACK.size, sequence, members)


def parse_probe(kind: int, content: bytes) -> ProbeMessage:
    """Parse a ping, ack, nack or ping request. Raise Malformed if the frame is not a valid one."""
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


def pack_frames(frames: Iterable[bytes], room: int) -> Iterator[bytes]:
    """Concatenate encoded gossip frames into message bodies of at most `room` bytes."""
    parts, size = list[bytes](), 0
    for piece in frames:
        size += len(piece)
        if size > room and parts:
            yield b"".join(parts)
            parts, size = [], len(piece)
        parts.append(piece)
    if parts:
        yield b"".join(parts)


def split_frames(body: bytes, start: int = 0) -> list[tuple[int, bytes]]:
    """Return (kind, content) for each frame in a body. Raise Malformed if the last frame is truncated."""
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


def parse_cluster(body: bytes) -> tuple[ProbeMessage | None, list[Rumor]]:
    """Parse a gossip message about cluster membership into its SWIM probe message, if any, and its rumors."""
    probe, rumors = None, []
    for kind, content in split_frames(body):
        if kind == RUMOR:
            rumors.append(parse_rumor(content))
        elif probe is None:
            probe = parse_probe(kind, content)
        else:
            raise Malformed("a gossip message has more than one SWIM probe frame")
    return probe, rumors


def parse_network(body: bytes) -> tuple[list[bytes], pb.Vector | None]:
    """Parse a gossip message about one network into its encoded table deltas and version vector, if any."""
    deltas, vector = [], None
    for kind, content in split_frames(body):
        if kind == DELTA:
            deltas.append(content)
        elif kind == VECTOR and vector is None:
            vector = parse(pb.Vector, content)
        else:
            raise Malformed("kind")
    return deltas, vector


@lru_cache(MAX_DECODED)
def parse_rumor(raw: bytes) -> Rumor:
    """Parse a rumor, or raise Malformed. Results are cached because the same rumor arrives many times."""
    message = parse(pb.Rumor, raw)
    if not State.ALIVE <= message.state <= State.LEFT or message.incarnation >= _MAX_COUNTER:
        raise Malformed("rumor")
    if len(message.meta) > MAX_META_BYTES:
        raise Malformed("meta")
    if (len(message.voucher), len(message.signature)) not in _SIGNATURE_SIZES:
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
def parse_delta(network_id: str, raw: bytes) -> Delta:
    """Parse a table delta, or raise Malformed. The caller must verify its signatures."""
    message = parse(pb.TableDelta, raw)
    if not 0 < message.until < _MAX_COUNTER or not 0 < message.span <= message.until:
        raise Malformed("time")
    if message.rest >= _MAX_COUNTER - message.until:
        raise Malformed("time")
    owner, since = unpack_id(message.owner), message.until - message.span
    entries = [_parse_entry(network_id, owner, message.until, since, each) for each in message.entries]
    return Delta(owner, since, message.until, tuple(entries), message.rest)


def has_signature(raw: bytes) -> bool:
    """Report whether an encoded delta ends with a signature, valid or not."""
    return raw[-_TRAILER_BYTES:-_SIGNATURE_BYTES] == _SIGNATURE_TAG


def split_signature(raw: bytes) -> tuple[bytes, bytes]:
    """Split an encoded delta into its content and its owner's trailing signature, which may be empty."""
    if not has_signature(raw):
        return raw, b""
    return raw[:-_TRAILER_BYTES], raw[-_SIGNATURE_BYTES:]


def with_signature(raw: bytes, signature: bytes) -> bytes:
    return raw + _SIGNATURE_TAG + signature if signature else raw


def vector_frame(vector: pb.Vector) -> bytes:
    return frame(VECTOR, vector.SerializeToString())


def _parse_entry(network_id: str, owner: str, until: int, since: int, message: pb.TableEntry) -> Entry:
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
    names = signed_names(message.names[:], message.signature)
    endpoint = Endpoint(
        network_id, endpoint_id, ip, mac, owner, not message.idle, number, message.superseded, names
    )
    return Entry(owner, endpoint_id, time, endpoint, message.signature)


def delta_frames(change: Delta) -> list[tuple[Delta, bytes]]:
    """Split an endpoint table delta into consecutive pieces that fit any datagram, each with its frame.

    A delta with all of a node's entries omits tombstones if it then fits in one piece. One that needs several
    keeps them, because a receiver may apply a later piece alone, in place of an incremental delta.
    """
    if not change.since and any(each.deleted for each in change.entries):
        live = _split_delta(
            change._replace(entries=tuple(each for each in change.entries if not each.deleted))
        )
        if len(live) == 1:
            return live
    return _split_delta(change)


def _split_delta(change: Delta) -> list[tuple[Delta, bytes]]:
    pieces: list[tuple[Delta, bytes]] = []
    since, taken, size = change.since, list[Entry](), 0
    for entry in sorted(change.entries, key=lambda each: each.time):
        room = len(entry.signature) + len(entry.endpoint_id) + 48
        if entry.endpoint is not None:
            room += sum(len(name.encode()) + 3 for name in entry.endpoint.names)
        if taken and size + room > MAX_DELTA_BYTES - _DELTA_OVERHEAD_BYTES:
            rest = 0 if since else change.until - taken[-1].time
            pieces.append(_encode_delta(Delta(change.owner, since, taken[-1].time, tuple(taken), rest)))
            since, taken, size = taken[-1].time, [], 0
        taken.append(entry)
        size += room
    pieces.append(_encode_delta(Delta(change.owner, since, change.until, tuple(taken))))
    return pieces


def _encode_delta(change: Delta) -> tuple[Delta, bytes]:
    message = pb.TableDelta(owner=pack_id(change.owner), until=change.until, span=change.until - change.since)
    message.rest = change.rest
    message.entries.extend(_encode_entry(each, change.until) for each in change.entries)
    return change, frame(DELTA, message.SerializeToString())


def _encode_entry(entry: Entry, until: int) -> pb.TableEntry:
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
        message.names.extend(entry.endpoint.names)
    return message
