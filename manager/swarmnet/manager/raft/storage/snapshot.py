"""The snapshot file, and the transfer of snapshots to followers that lag behind the log.

On disk, a snapshot is the number of one of this manager's data keys followed by the ciphertext. On the wire
it is split into chunks and ends with its SHA-256, so that an incomplete transfer, for example after a
reconnection, is discarded and repeated.
"""

import hashlib
import os
import struct
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.host.runtime.switch_interval import join_yielding_gil
from swarmnet.manager.raft import entries
from swarmnet.manager.raft.storage.disk import Disk, damaged, replace_file
from swarmnet.manager.raft.storage.seal import DataKeys

CHUNK_BYTES: Final = 512 * 1024
_PIECE_BYTES: Final = 128 * 1024
"""A thread handles the state in pieces of this size, so that the event loop can run between them."""
MAX_SNAPSHOT_BYTES: Final = 512 * 1024 * 1024
_CONTEXT: Final = b"swarmnet raft snapshot 2"
_START: Final = struct.Struct("<Q")
_DIGEST_BYTES: Final = 32


class Chunk(NamedTuple):
    """A part of a snapshot, with the fields in pysyncobj's order."""

    data: bytes
    first: bool
    last: bool


class SnapshotFile(os.PathLike[str]):
    """This manager's snapshot file. `sealed_under` is its data key's number, or 0 if there is none."""

    def __init__(self, disk: Disk, path: Path, keys: DataKeys) -> None:
        self._disk = disk
        self._path = path
        self._keys = keys
        self.sealed_under = 0

    def __fspath__(self) -> str:
        return str(self._path)

    def read(self) -> raft.RaftSnapshot | None:
        """Return the snapshot, or None if there is none yet. Raise Internal if it is damaged."""
        try:
            raw = self._disk.read(self._path)
        except FileNotFoundError:
            return None
        number = _START.unpack_from(raw)[0] if len(raw) > _START.size else 0
        if (key := self._keys.get(number)) is None:
            raise damaged(self._path, "is damaged, or was sealed with a data key that is no longer there")
        try:
            snapshot = _parse(key.open(raw[_START.size :], _CONTEXT + raw[: _START.size]))
        except (InvalidTag, ValueError) as error:
            raise damaged(self._path, "is damaged, or was sealed with another key") from error
        self.sealed_under = number
        return snapshot

    def free_bytes(self) -> int:
        """Return the free space on the snapshot's disk."""
        return self._disk.free_bytes(self._path.parent)

    def write(self, snapshot: raft.RaftSnapshot, state: bytes = b"") -> None:
        """Durably replace the snapshot. Raise OSError on failure; a full disk leaves the old one in place.

        Pass the state as `state`, rather than inside `snapshot`, to avoid copying it.
        """
        key = self._keys.as_of(snapshot.last.index)
        start = _START.pack(key.number)
        pieces = chain((snapshot.SerializeToString(),), _encoded_state(state))
        replace_file(
            self._disk,
            self._path,
            join_yielding_gil(chain((start,), key.seal_in_pieces(pieces, _CONTEXT + start))),
        )
        self.sealed_under = key.number


def _encoded_state(state: bytes) -> Iterator[bytes | memoryview]:
    """Yield the protobuf encoding of the RaftSnapshot.state field in pieces (protobuf.dev, Encoding)."""
    if not state:
        return
    yield bytes([raft.RaftSnapshot.STATE_FIELD_NUMBER << 3 | 2])
    length = len(state)
    while length > 127:
        yield bytes([length & 127 | 128])
        length >>= 7
    yield bytes([length])
    for at in range(0, len(state), _PIECE_BYTES):
        yield memoryview(state)[at : at + _PIECE_BYTES]


class Outgoing:
    """A snapshot being sent to one follower, in chunks."""

    def __init__(self, snapshot: raft.RaftSnapshot) -> None:
        encoded = snapshot.SerializeToString()
        self._bytes = encoded + hashlib.sha256(encoded).digest()
        self._sent = 0

    def next_chunk(self) -> Chunk:
        start, self._sent = self._sent, self._sent + CHUNK_BYTES
        return Chunk(self._bytes[start : self._sent], start == 0, self._sent >= len(self._bytes))


class Incoming:
    """A snapshot being received from the leader, in chunks."""

    def __init__(self) -> None:
        self._bytes = bytearray()

    def add(self, chunk: Chunk) -> raft.RaftSnapshot | None:
        """Add a chunk. Return the snapshot once it is complete and its digest matches, otherwise None."""
        if chunk.first:
            self._bytes.clear()
        if len(self._bytes) + len(chunk.data) > MAX_SNAPSHOT_BYTES:
            self._bytes.clear()
            return None
        self._bytes += chunk.data
        if not chunk.last:
            return None
        received, self._bytes = bytes(self._bytes), bytearray()
        encoded, digest = received[:-_DIGEST_BYTES], received[-_DIGEST_BYTES:]
        if hashlib.sha256(encoded).digest() != digest:
            return None
        return _parse(encoded)


def _parse(encoded: bytes) -> raft.RaftSnapshot:
    """Parse and validate an encoded snapshot. Raise ValueError if it is malformed."""
    try:
        snapshot = raft.RaftSnapshot.FromString(encoded)
    except DecodeError as error:
        raise ValueError("data is not an encoded Raft snapshot") from error
    previous, last = entries.from_proto(snapshot.previous), entries.from_proto(snapshot.last)
    if previous.index + 1 != last.index:
        raise ValueError("Raft snapshot's last two log entries are not consecutive")
    return snapshot
