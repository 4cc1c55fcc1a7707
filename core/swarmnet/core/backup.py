"""Encryption and decryption of backup files. backup.proto specifies the format; the state is opaque here."""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from google.protobuf.message import DecodeError

from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core.compat.features import state_format
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.hkdf import hkdf
from swarmnet.core.ids import to_base36
from swarmnet.core.secret import SecretBytes

KEY_BYTES: Final = 32
SALT_BYTES: Final = 32
RANDOM_BYTES: Final = 32
FRAME_BYTES: Final = 1024 * 1024
MIN_PASSPHRASE_BYTES: Final = 12
MAX_STATE_BYTES: Final = 512 * 1024 * 1024
_MAGIC: Final = b"swarmnet backup\n"
_PREAMBLE: Final = struct.Struct("!16sII")
_LENGTH: Final = struct.Struct("!I")
_TAG_BYTES: Final = 16
_CHECK_BYTES: Final = 16
_MAX_HEADER_BYTES: Final = 4096
_UNUSABLE_HINT: Final = "Use another backup. No part of this one can be restored."


@dataclass(frozen=True, slots=True)
class Backup:
    """A decrypted backup file: its header and the encoded state."""

    header: BackupHeader
    state: bytes


def make_recovery_key(random32: bytes) -> SecretBytes:
    """Return a generated backup passphrase: `SWMREC-1-` and 256 random bits as 50 base36 digits."""
    return SecretBytes(f"SWMREC-1-{to_base36(random32, 50)}".encode())


def derive_key(passphrase: SecretBytes, salt: bytes) -> SecretBytes:
    """Derive a backup's key from its passphrase. Raise InvalidArgument if the passphrase is too short.

    scrypt takes half a second and 128 MiB, which slows down guessing.
    """
    if len(passphrase) < MIN_PASSPHRASE_BYTES:
        raise InvalidArgument(
            f"a passphrase of {len(passphrase)} characters could be guessed",
            hint=f"Use at least {MIN_PASSPHRASE_BYTES} characters, or omit it to get a generated "
            "recovery key.",
        )
    return SecretBytes(Scrypt(salt=salt, length=KEY_BYTES, n=1 << 17, r=8, p=1).derive(passphrase.reveal()))


def seal(header: BackupHeader, state: bytes, key: SecretBytes) -> Iterator[bytes]:
    """Encrypt the state, and yield the backup file in chunks of about 1 MiB. Sets `header.key_check`.

    All files use the same nonces, so each is encrypted with its own key, derived from `key` and the header's
    fresh random bytes.
    """
    key = _file_key(header, key)
    header.key_check = _expand(key, b"check", _CHECK_BYTES)
    encoded = header.SerializeToString()
    start = _PREAMBLE.pack(_MAGIC, state_format(header.cluster_version), len(encoded)) + encoded
    cipher = AESGCM(_expand(key, b"seal", KEY_BYTES))
    yield start
    count = max(1, -(-len(state) // FRAME_BYTES))
    for number in range(count):
        part = state[number * FRAME_BYTES : (number + 1) * FRAME_BYTES]
        sealed = cipher.encrypt(_nonce(number, last=number == count - 1), part, start)
        yield _LENGTH.pack(len(sealed)) + sealed


def read_header(raw: bytes) -> BackupHeader:
    """Return a backup's header. Raise InvalidArgument if the file is not a backup or its
    format is unknown."""
    return _parse_header(raw)[0]


def unseal(raw: bytes, key: SecretBytes) -> Backup:
    """Decrypt a backup file. Raise FailedPrecondition for a wrong key, InvalidArgument for a damaged file."""
    header, start = _parse_header(raw)
    if not _is_key_of(header, key):
        raise _wrong_key()
    cipher = AESGCM(_expand(_file_key(header, key), b"seal", KEY_BYTES))
    return Backup(header, b"".join(_decrypt_frames(raw, start, cipher)))


def matching_key(header: BackupHeader, passphrases: Iterable[SecretBytes]) -> SecretBytes:
    """Return the backup's key from the first passphrase that fits. Raise FailedPrecondition if none does."""
    tried: list[SecretBytes] = []
    for passphrase in passphrases:
        if len(passphrase) >= MIN_PASSPHRASE_BYTES and passphrase not in tried:
            if _is_key_of(header, key := derive_key(passphrase, header.salt)):
                return key
            tried.append(passphrase)
    raise _wrong_key()


def _is_key_of(header: BackupHeader, key: SecretBytes) -> bool:
    check = _expand(_file_key(header, key), b"check", _CHECK_BYTES)
    return SecretBytes(check) == SecretBytes(header.key_check)


def _wrong_key() -> FailedPrecondition:
    return FailedPrecondition(
        "this is not the passphrase or recovery key of the backup",
        hint="Use the passphrase or recovery key that the backup was made with.",
    )


def _parse_header(raw: bytes) -> tuple[BackupHeader, bytes]:
    """Return a backup file's parsed header, and its raw bytes up to the first encrypted frame."""
    if len(raw) < _PREAMBLE.size or not raw.startswith(_MAGIC):
        raise InvalidArgument(
            "this file is not a swarm backup", hint="Create one with `swarmnet swarm backup`."
        )
    _, number, length = _PREAMBLE.unpack_from(raw)
    if not number:
        raise _damaged(len(_MAGIC))
    if number > (newest := state_format(CURRENT)):
        raise InvalidArgument(
            f"the backup has format {number}, and this version of swarmnet reads up to format {newest}",
            hint="Restore it with the version of swarmnet that made it, or a later one that reads it.",
        )
    start = raw[: _PREAMBLE.size + length]
    if length > _MAX_HEADER_BYTES or len(start) < _PREAMBLE.size + length:
        raise _damaged(len(raw))
    try:
        return BackupHeader.FromString(start[_PREAMBLE.size :]), start
    except DecodeError:
        raise _damaged(_PREAMBLE.size) from None


def _decrypt_frames(raw: bytes, start: bytes, cipher: AESGCM) -> Iterator[bytes]:
    at, number, last = len(start), 0, False
    while not last:
        if at + _LENGTH.size > len(raw):
            raise _truncated(at)
        (length,) = _LENGTH.unpack_from(raw, at)
        sealed = raw[at + _LENGTH.size : at + _LENGTH.size + length]
        if length > FRAME_BYTES + _TAG_BYTES:
            raise _damaged(at)
        if len(sealed) < length:
            raise _truncated(len(raw))
        last = at + _LENGTH.size + length == len(raw)
        yield _decrypt_frame(cipher, sealed, start, at=at, number=number, last=last)
        at, number = at + _LENGTH.size + length, number + 1


def _decrypt_frame(cipher: AESGCM, sealed: bytes, start: bytes, *, at: int, number: int, last: bool) -> bytes:
    try:
        return cipher.decrypt(_nonce(number, last=last), sealed, start)
    except InvalidTag:
        pass
    try:
        cipher.decrypt(_nonce(number, last=not last), sealed, start)
    except InvalidTag:
        raise _damaged(at) from None
    raise _truncated(at) if last else _damaged(at + _LENGTH.size + len(sealed))


def _nonce(number: int, *, last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([last])


def _file_key(header: BackupHeader, key: SecretBytes) -> SecretBytes:
    """Derive the per-file key. The earliest backups have no random bytes and use `key` directly."""
    if not header.random:
        return key
    return SecretBytes(_expand(key, b"file" + header.random, KEY_BYTES))


def _expand(key: SecretBytes, purpose: bytes, length: int) -> bytes:
    return hkdf(key.reveal(), b"swarmnet/1 backup " + purpose, length)


def _damaged(at: int) -> InvalidArgument:
    return InvalidArgument(f"the backup is damaged at byte {at}", hint=_UNUSABLE_HINT)


def _truncated(at: int) -> InvalidArgument:
    return InvalidArgument(f"the backup is truncated at byte {at}", hint=_UNUSABLE_HINT)
