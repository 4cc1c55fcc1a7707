"""The format of a journal segment: a header, then encrypted frames, then zeros.

    header   magic (16) · file id (16) · sequence (8) · first index (8) · number of its data key (8)
    frame    magic (4) · length (4) · CRC-32 of length and body (4) · body: AES-256-GCM under that data key

A frame is written only after the previous one was synced, so a crash can tear only the last frame. A bad last
frame was never acknowledged and is discarded. A bad frame followed by a good one is damage and is rejected.
The header and the frame number are authenticated, so a frame cannot be moved within or between files.
"""

import struct
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag

from swarmnet.manager.raft.storage.disk import damaged
from swarmnet.manager.raft.storage.seal import NONCE_BYTES, TAG_BYTES, DataKey, DataKeys

_MAGIC: Final = b"swarmnet raft 3\n"
_FRAME_MAGIC: Final = b"\xf0SNF"
_HEADER: Final = struct.Struct("<16s16sQQQ")
_FRAME: Final = struct.Struct("<4sII")
_LENGTH: Final = struct.Struct("<I")
FRAME_OVERHEAD_BYTES: Final = _FRAME.size + NONCE_BYTES + TAG_BYTES


@dataclass(frozen=True, slots=True)
class Header:
    """A segment's header.

    `file_id` is random, `sequence` counts segments from 1, `first_index` is the index of the first new entry,
    and `key` is the number of the data key that encrypts the frames.
    """

    file_id: bytes
    sequence: int
    first_index: int
    key: int

    def encode(self) -> bytes:
        return _HEADER.pack(_MAGIC, self.file_id, self.sequence, self.first_index, self.key)

    def seal(self, key: DataKey, position: int, body: bytes) -> bytes:
        """Encrypt `body` and encode it as frame number `position` of this segment."""
        sealed = key.seal(body, self.context(position))
        length = _LENGTH.pack(len(sealed))
        return _FRAME.pack(_FRAME_MAGIC, len(sealed), zlib.crc32(sealed, zlib.crc32(length))) + sealed

    def context(self, position: int) -> bytes:
        return self.encode() + position.to_bytes(8, "little")


@dataclass(frozen=True, slots=True)
class Content:
    """The decrypted frames of one Raft journal segment.

    The last frame spans the bytes `last_start` to `end`. `used_end` follows the last non-zero byte, and
    exceeds `end` if a frame was torn.
    """

    header: Header
    key: DataKey
    bodies: list[bytes]
    last_start: int
    end: int
    used_end: int


def read(path: Path, raw: bytes, keys: DataKeys) -> Content:
    """Parse and decrypt the bytes of the segment at `path`. Raise Internal for damage or a wrong key."""
    if not raw.startswith(_MAGIC) or len(raw) < _HEADER.size:
        raise damaged(path, "is damaged at byte 0: it has no journal segment header")
    header = Header(*_HEADER.unpack_from(raw)[1:])
    if (key := keys.get(header.key)) is None:
        raise damaged(path, f"was sealed with data key {header.key}, which is missing")
    bodies: list[bytes] = []
    start = end = _HEADER.size
    while (sealed := _body_at(raw, end)) is not None:
        try:
            bodies.append(key.open(sealed, header.context(len(bodies))))
        except InvalidTag:
            raise damaged(path, f"at byte {end} was sealed with another key, or changed since") from None
        start, end = end, end + _FRAME.size + len(sealed)
    _check_torn(path, raw, end)
    if not bodies:
        raise damaged(path, f"is damaged at byte {end}: its first frame cannot be read")
    is_clean = raw.endswith(bytes(len(raw) - end))  # the usual case, and ten times faster than rstrip
    return Content(header, key, bodies, start, end, end if is_clean else len(raw.rstrip(b"\0")))


def _body_at(raw: bytes, offset: int) -> bytes | None:
    """Return the encrypted body of the frame at `offset`, or None if it is incomplete or corrupt."""
    if offset + _FRAME.size > len(raw):
        return None
    magic, length, crc = _FRAME.unpack_from(raw, offset)
    start = offset + _FRAME.size
    if magic != _FRAME_MAGIC or start + length > len(raw):
        return None
    sealed = raw[start : start + length]
    return sealed if zlib.crc32(sealed, zlib.crc32(_LENGTH.pack(length))) == crc else None


def _check_torn(path: Path, raw: bytes, end: int) -> None:
    """Raise Internal if a valid frame follows the bad one at `end`, which then is not just a torn write."""
    candidate = end
    while (candidate := raw.find(_FRAME_MAGIC, candidate + 1)) >= 0:
        if _body_at(raw, candidate) is not None:
            raise damaged(path, f"is damaged at byte {end}: good data follows at byte {candidate}")
