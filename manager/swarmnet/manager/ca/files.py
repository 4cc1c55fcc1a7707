"""The files in a manager's state directory other than Raft's: its identity and the key file `kek`.

The private key is encrypted with the key-encryption key, as Raft's data keys are (keyfile.py).
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag

from swarmnet.core.identity.certificates import parse_certificates
from swarmnet.core.secret import SecretBytes
from swarmnet.host.daemon.directories import set_format
from swarmnet.host.node import address_choice
from swarmnet.host.node.identity import Identity
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.host.system.files import replace_file, sync_folder
from swarmnet.manager.ca.authority import Subject, subject_of
from swarmnet.manager.ca.keyfile import KeyFile
from swarmnet.manager.raft.storage.seal import Cipher

_CONTEXT: Final = b"swarmnet private key 1"
_NODE_ID: Final = "node-id"
_SPARE_KEY: Final = "node-key"
_ERASING: Final = "erasing"
_ENTERING: Final = "entering"
_SWARM_FILES: Final = frozenset(
    (
        "certificates",
        "kek",
        "raft",
        "role-change.json",
        _NODE_ID,
        _SPARE_KEY,
        _ERASING,
        _ENTERING,
        address_choice.FILE,
    )
)
"""The only names that are ever erased. An operator may keep a backup or an old directory next to them."""


class Sealed:
    """Encrypts this manager's TLS private key with the newest key-encryption key, and decrypts with any."""

    def __init__(self, lock: KeyFile) -> None:
        self._lock = lock

    def seal(self, key: SecretBytes) -> bytes:
        return Cipher(self._lock.keks()[-1]).seal(key.reveal(), _CONTEXT)

    def open(self, written: bytes) -> Iterator[SecretBytes]:
        for kek in reversed(self._lock.keks()):
            try:
                yield SecretBytes(Cipher(kek).open(written, _CONTEXT))
            except InvalidTag:
                continue


class ManagerFiles:
    """The identity files and key file (`lock`) in a manager's state directory. Blocking and thread-safe."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._changing = threading.RLock()
        self.lock = KeyFile(state_dir / "kek")
        self._identity = IdentityFiles(state_dir, Sealed(self.lock))

    def subject(self) -> Subject | None:
        """Return the subject of this manager's certificate, or None if it has none. This
        works while locked."""
        path = self._identity.certificate
        return subject_of(parse_certificates(path.read_bytes())[0]) if path.exists() else None

    def node_id(self) -> str:
        """Return this manager's node id, even if its certificate is lost; empty if no file records it."""
        try:
            if (subject := self.subject()) is not None:
                return subject.node_id
        except ValueError:  # the certificate is corrupt
            pass
        path = self._state_dir / _NODE_ID
        return path.read_text().strip() if path.exists() else ""

    def remember(self, node_id: str) -> None:
        """Write the node id to a separate file, which survives the loss of the certificate."""
        path = self._state_dir / _NODE_ID
        if not path.exists() or path.read_text().strip() != node_id:
            replace_file(path, f"{node_id}\n".encode())

    def spare_key(self) -> SecretBytes | None:
        """Return the copy of the private key that survives the loss of `certificates/`, or None.

        A replacement certificate must be for this key, because the other managers accept only listed keys.
        """
        path = self._state_dir / _SPARE_KEY
        return next(Sealed(self.lock).open(path.read_bytes()), None) if path.exists() else None

    def load(self) -> Identity | None:
        """Load this manager's identity, or return None if it has none. Raise SwarmLocked while locked."""
        return self._identity.load()

    def save(self, identity: Identity) -> None:
        """Save this manager's identity, which completes an init, join or restore."""
        with self._changing:
            replace_file(self._state_dir / _SPARE_KEY, Sealed(self.lock).seal(identity.key))
            self._identity.save(identity)
            self.remember(identity.node_id)
            (self._state_dir / _ENTERING).unlink(missing_ok=True)

    def reseal(self) -> None:
        """Re-encrypt the private key with the newest key-encryption key."""
        with self._changing:
            if (identity := self.load()) is not None:
                self.save(identity)

    def forget_swarm(self) -> None:
        """Erase Raft's state, keys first, after a demotion. Keep the identity, unlocked, for the host's
        worker.
        """
        with self._changing:
            (self._state_dir / "raft" / "data.keys").unlink(missing_ok=True)
            shutil.rmtree(self._state_dir / "raft", ignore_errors=True)
            sync_folder(self._state_dir)
            if self.lock.locks:
                self.lock.add_key(0, None)
            self.reseal()
            self.lock.forget_old()

    def erase(self) -> None:
        """Delete the swarm's files from the state directory, and leave any others.

        A marker file exists until this is done, so that a crash is not mistaken for corruption. The
        certificate is deleted first, then the key file.
        """
        with self._changing:
            if not self._swarm_files():
                return
            replace_file(self._state_dir / _ERASING, b"")
            self._identity.certificate.unlink(missing_ok=True)
            self.lock.path.unlink(missing_ok=True)
            self.lock.close()
            for entry in self._swarm_files():
                if entry.is_dir() and not entry.is_symlink():
                    shutil.rmtree(entry)
                elif entry.name != _ERASING:
                    entry.unlink()
            sync_folder(self._state_dir)
            set_format(self._state_dir, 1)  # any release may use the empty directory
            (self._state_dir / _ERASING).unlink()
            sync_folder(self._state_dir)

    def _swarm_files(self) -> list[Path]:
        """Return the swarm's files and directories, including files that a crash left half written."""
        entries = self._state_dir.iterdir()
        return [each for each in entries if each.name.removesuffix(".new") in _SWARM_FILES]

    def begin(self) -> None:
        """Erase old state and mark the start of an init, join or restore. A crash before
        `save` discards it."""
        self.erase()
        replace_file(self._state_dir / _ENTERING, b"")

    def clean_up_after_crash(self) -> None:
        """Finish an interrupted `erase`, or discard an interrupted init, join or restore.

        An attempt that saved its certificate succeeded, and is kept.
        """
        if self._identity.certificate.exists():
            (self._state_dir / _ENTERING).unlink(missing_ok=True)
        if (self._state_dir / _ENTERING).exists() or (self._state_dir / _ERASING).exists():
            self.erase()
