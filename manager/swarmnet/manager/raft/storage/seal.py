"""The data keys that encrypt a manager's journal and snapshots, stored under the key-encryption key.

The newest key encrypts; all keys decrypt. A new key is created when deleted data must become unreadable, and
older keys are destroyed once nothing on disk uses them. Changing the key-encryption key rewrites only the
small key file, not the log.
"""

import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import ciphers
from cryptography.hazmat.primitives.ciphers import algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.storage.disk import Disk, damaged, replace_file

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16
_CONTEXT: Final = b"swarmnet raft data keys 2"
_MAGIC: Final = b"swarmnet keys 2\n"
_FILE: Final = struct.Struct("<16sI")


class Cipher:
    """AES-256-GCM with random nonces, safe for 2**32 messages (NIST SP 800-38D): ample for a manager."""

    def __init__(self, key: SecretBytes) -> None:
        self._cipher = AESGCM(key.reveal())

    def seal(self, plaintext: bytes, context: bytes) -> bytes:
        """Encrypt and return the nonce followed by the ciphertext. `context` is the associated data."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, plaintext, context)

    def open(self, sealed: bytes, context: bytes) -> bytes:
        """Decrypt the output of `seal`. Raise InvalidTag for a wrong key or context, or modified bytes."""
        return self._cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], context)


class DataKey(Cipher):
    """A key that encrypts Raft data on disk. `number` ascends; `made_at` is the applied index at creation."""

    def __init__(self, secret: SecretBytes, number: int = 1, made_at: int = 0) -> None:
        super().__init__(secret)
        self.secret, self.number, self.made_at = secret, number, made_at

    def __repr__(self) -> str:
        return f"<data key {self.number}>"

    def seal_in_pieces(self, pieces: Iterable[bytes | memoryview], context: bytes) -> Iterator[bytes]:
        """Encrypt like `seal`, but piece by piece, so that other threads can run in between."""
        nonce = os.urandom(NONCE_BYTES)
        encryptor = ciphers.Cipher(algorithms.AES(self.secret.reveal()), modes.GCM(nonce)).encryptor()
        encryptor.authenticate_additional_data(context)
        yield nonce
        for piece in pieces:
            yield encryptor.update(piece)
        yield encryptor.finalize() + encryptor.tag


KeyWriter = Callable[[Sequence[DataKey]], None]
"""Durably stores the complete list of data keys."""


class DataKeys:
    """The keys that encrypt a manager's Raft data on disk. Changes are stored before use.

    One thread may change the keys, and any may read them.
    """

    def __init__(self, keys: Sequence[DataKey], write: KeyWriter) -> None:
        self._keys = tuple(keys)
        self._write = write

    @property
    def newest(self) -> DataKey:
        return self._keys[-1]

    @property
    def old(self) -> tuple[DataKey, ...]:
        """The earlier keys, which have not been destroyed yet."""
        return self._keys[:-1]

    def get(self, number: int) -> DataKey | None:
        return next((each for each in self._keys if each.number == number), None)

    def as_of(self, index: int) -> DataKey:
        """Return the newest Raft data key that existed at log index `index`, to encrypt the state as of then.

        A key created later must not encrypt data that was deleted before its creation.
        """
        return next((each for each in reversed(self._keys) if each.made_at <= index), self._keys[0])

    def renew(self, made_at: int) -> None:
        """Create and store a new key for all further writes. On OSError the keys are unchanged."""
        self._set_keys((*self._keys, DataKey(_random_key(), self.newest.number + 1, made_at)))

    def destroy_old(self) -> None:
        """Destroy all keys but the newest, making their data unreadable. On OSError nothing changes."""
        gone = self.old
        self._set_keys((self.newest,))
        for each in gone:
            each.secret.erase()

    def set_writer(self, write: KeyWriter) -> None:
        """Store the keys with `write`, now and in future. On OSError the previous writer stays in use."""
        write(self._keys)
        self._write = write

    def _set_keys(self, keys: tuple[DataKey, ...]) -> None:
        self._write(keys)
        self._keys = keys


def create_data_keys(disk: Disk, path: Path, kek: SecretBytes) -> DataKeys:
    """Create the first data key and store it at `path`, encrypted with the 32-byte `kek`."""
    keys, write = [DataKey(_random_key())], key_writer(disk, path, kek)
    write(keys)
    return DataKeys(keys, write)


def load_data_keys(disk: Disk, path: Path, kek: SecretBytes) -> DataKeys:
    """Load the data keys at `path`. Raise FailedPrecondition for a wrong `kek`, and Internal for damage."""
    raw = disk.read(path)
    if len(raw) <= _FILE.size or _FILE.unpack_from(raw) != (_MAGIC, zlib.crc32(raw[_FILE.size :])):
        raise damaged(path, f"holds no sealed data keys: {len(raw)} bytes")
    try:
        stored = raft.RaftDataKeys.FromString(Cipher(kek).open(raw[_FILE.size :], _CONTEXT))
    except InvalidTag:
        raise FailedPrecondition(
            f"the key-encryption key does not open {path}",
            hint="Restore this state directory's key file, or unlock with the swarm's unlock key.",
        ) from None
    keys = [DataKey(SecretBytes(each.secret), each.number, each.made_at) for each in stored.keys]
    return DataKeys(keys, key_writer(disk, path, kek))


def key_writer(disk: Disk, path: Path, kek: SecretBytes) -> KeyWriter:
    """Return a function that stores data keys at `path`, encrypted with `kek`."""
    return partial(_store, disk, path, kek)


def _store(disk: Disk, path: Path, kek: SecretBytes, keys: Sequence[DataKey]) -> None:
    plain = raft.RaftDataKeys(
        keys=[
            raft.RaftDataKey(number=key.number, made_at=key.made_at, secret=key.secret.reveal())
            for key in keys
        ]
    )
    sealed = Cipher(kek).seal(plain.SerializeToString(), _CONTEXT)
    replace_file(disk, path, _FILE.pack(_MAGIC, zlib.crc32(sealed)) + sealed)


def _random_key() -> SecretBytes:
    return SecretBytes(os.urandom(KEY_BYTES))
