"""The file `kek`: the key-encryption keys for a manager's other secret files. Autolock encrypts it too.

A change of the unlock key atomically replaces this file with one that holds a new key as well as the old one.
The other files are then re-encrypted, and finally the old key is dropped. So whenever a manager stops, its
files open with exactly one unlock key, or need none.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core.errors import BadUnlockKey, Internal, SwarmLocked
from swarmnet.core.secret import SecretBytes
from swarmnet.host.system.files import replace_file
from swarmnet.manager.raft.storage.seal import Cipher

KEK_BYTES: Final = 32
_CONTEXT: Final = b"swarmnet key-encryption keys 1 "


class KeyFile:
    """A manager's key-encryption keys on disk. Blocking, and not thread-safe.

    `generation` is the `Cluster.lock_generation` that the file reflects.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.close()

    def close(self) -> None:
        """Drop the keys from memory."""
        self._keys: tuple[SecretBytes, ...] = ()
        self._unlock_key: SecretBytes | None = None
        self.generation = 0

    @property
    def exists(self) -> bool:
        return self.path.exists()

    @property
    def needs_unlock_key(self) -> bool:
        """True if the file is encrypted and `unlock` has not been called yet."""
        return not self._keys and (found := self._read()) is not None and found.locked

    @property
    def locks(self) -> bool:
        """True if a restart will require the unlock key. Valid only once the file is open."""
        return self._unlock_key is not None

    def unlock(self, unlock_key: SecretBytes) -> None:
        """Decrypt the file with the unlock key. Raise BadUnlockKey, and change nothing, if the
        key is wrong."""
        stored = self._read()
        assert stored is not None, "there is a lock to open"
        try:
            opened = Cipher(unlock_key).open(stored.keys, _context(stored.generation))
        except InvalidTag:
            raise BadUnlockKey(
                "swarm could not be unlocked: invalid key provided",
                hint="Use the unlock key of this swarm. A manager that was down while the key was rotated "
                "still needs the previous key.",
            ) from None
        self._load_keys(stored, opened, unlock_key)

    def keks(self) -> Sequence[SecretBytes]:
        """Return the key-encryption keys, newest last, creating one if needed. Raise SwarmLocked while
        locked.
        """
        if not self._keys and (stored := self._read()) is not None:
            if stored.locked:
                raise SwarmLocked
            self._load_keys(stored, stored.keys, None)
        if not self._keys:
            self.make(0, None)
        return self._keys

    def make(self, generation: int, unlock_key: SecretBytes | None) -> None:
        """Create the file with one new key, encrypted with `unlock_key` if that is given."""
        self._store((_new_key(),), generation, unlock_key)

    def add_key(self, generation: int, unlock_key: SecretBytes | None) -> None:
        """Add a new key-encryption key, and encrypt the file with `unlock_key`, or not at all if
        it is None."""
        self._store((*self.keks(), _new_key()), generation, unlock_key)

    def forget_old(self) -> None:
        """Drop all keys but the newest. Call this once no file is encrypted with the others."""
        *old_keys, newest = self.keks()
        if old_keys:
            self._store((newest,), self.generation, self._unlock_key)
        for each in old_keys:
            each.erase()

    def _store(self, keys: tuple[SecretBytes, ...], generation: int, unlock_key: SecretBytes | None) -> None:
        plain = store.KeyEncryptionKeys(keys=[each.reveal() for each in keys]).SerializeToString()
        sealed = plain if unlock_key is None else Cipher(unlock_key).seal(plain, _context(generation))
        file = store.KeyEncryptionFile(generation=generation, locked=unlock_key is not None, keys=sealed)
        replace_file(self.path, file.SerializeToString())
        self._keys, self.generation, self._unlock_key = keys, generation, unlock_key

    def _read(self) -> store.KeyEncryptionFile | None:
        """Parse the file, or return None if it does not exist."""
        try:
            stored = store.KeyEncryptionFile.FromString(self.path.read_bytes())
        except FileNotFoundError:
            return None
        except DecodeError:
            raise self._damaged() from None
        return stored

    def _load_keys(self, file: store.KeyEncryptionFile, plain: bytes, unlock_key: SecretBytes | None) -> None:
        try:
            keys = store.KeyEncryptionKeys.FromString(plain).keys
        except DecodeError:
            raise self._damaged() from None
        if not keys or any(len(each) != KEK_BYTES for each in keys):
            raise self._damaged()
        self._keys, self.generation = tuple(map(SecretBytes, keys)), file.generation
        self._unlock_key = unlock_key

    def _damaged(self) -> Internal:
        return Internal(
            f"{self.path} is damaged",
            hint="Restore only this file from a backup of this host, not the whole directory. Without a "
            "backup, remove this manager on another one. Once that is done, erase its state with `swarmnet "
            "swarm leave --force`, and join again.",
        )


def _context(generation: int) -> bytes:
    return _CONTEXT + generation.to_bytes(8, "little")


def _new_key() -> SecretBytes:
    return SecretBytes(os.urandom(KEK_BYTES))
