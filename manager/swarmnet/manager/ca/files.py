"""A manager's state directory, but for Raft's part of it: its identity, and the key-encryption key `kek`.

The private key is sealed under that one, as the data keys of Raft are (keyfile.py).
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
_OF_THE_SWARM: Final = frozenset(
    ("certificates", "kek", "raft", "role-change.json", _NODE_ID, _SPARE_KEY, _ERASING, _ENTERING)
)
"""Nothing else is ever erased: an operator may keep a backup here, or a directory that was moved away."""


class Sealed:
    """The private key under the newest key-encryption key; any that is there opens it."""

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
    """`lock` opens them. Blocks; any thread."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._changing = threading.RLock()
        self.lock = KeyFile(state_dir / "kek")
        self._identity = IdentityFiles(state_dir, Sealed(self.lock))

    def subject(self) -> Subject | None:
        """The subject of this manager's certificate, which is no secret; None when there is no certificate
        yet."""
        path = self._identity.certificate
        return subject_of(parse_certificates(path.read_bytes())[0]) if path.exists() else None

    def node_id(self) -> str:
        """Who this manager is, also when its certificate is lost; empty if nothing here tells."""
        try:
            if (subject := self.subject()) is not None:
                return subject.node_id
        except ValueError:  # no certificate any more
            pass
        path = self._state_dir / _NODE_ID
        return path.read_text().strip() if path.exists() else ""

    def remember(self, node_id: str) -> None:
        """Keep the node's id beside the certificate, too."""
        path = self._state_dir / _NODE_ID
        if not path.exists() or path.read_text().strip() != node_id:
            replace_file(path, f"{node_id}\n".encode())

    def spare_key(self) -> SecretBytes | None:
        """Return the copy of the private key that outlasts the loss of `certificates/`. The other managers
        accept only a key that the state lists."""
        path = self._state_dir / _SPARE_KEY
        return next(Sealed(self.lock).open(path.read_bytes()), None) if path.exists() else None

    def load(self) -> Identity | None:
        """The identity on disk, as IdentityFiles.load returns it. SwarmLocked while it cannot be opened."""
        return self._identity.load()

    def save(self, identity: Identity) -> None:
        """Saves the identity. From then on this manager is in a swarm."""
        with self._changing:
            replace_file(self._state_dir / _SPARE_KEY, Sealed(self.lock).seal(identity.key))
            self._identity.save(identity)
            self.remember(identity.node_id)
            (self._state_dir / _ENTERING).unlink(missing_ok=True)

    def reseal(self) -> None:
        """Have the private key sealed under the newest key-encryption key."""
        with self._changing:
            if (identity := self.load()) is not None:
                self.save(identity)

    def forget_swarm(self) -> None:
        """Erase the state of the swarm, its keys first. The identity stays, and needs no unlock key any more:
        it is to be a worker's."""
        with self._changing:
            (self._state_dir / "raft" / "data.keys").unlink(missing_ok=True)
            shutil.rmtree(self._state_dir / "raft", ignore_errors=True)
            sync_folder(self._state_dir)
            if self.lock.locks:
                self.lock.add_key(0, None)
            self.reseal()
            self.lock.forget_old()

    def erase(self) -> None:
        """Take all that is of the swarm out of the state directory; the rest stays.

        A note says so until it is done, so that what a crash leaves is not taken for a damaged state. The
        certificate goes first, then the key.
        """
        with self._changing:
            if not self._parts():
                return
            replace_file(self._state_dir / _ERASING, b"")
            self._identity.certificate.unlink(missing_ok=True)
            self.lock.path.unlink(missing_ok=True)
            self.lock.close()
            for entry in self._parts():
                if entry.is_dir() and not entry.is_symlink():
                    shutil.rmtree(entry)
                elif entry.name != _ERASING:
                    entry.unlink()
            sync_folder(self._state_dir)
            set_format(self._state_dir, 1)  # any release may use the empty directory
            (self._state_dir / _ERASING).unlink()
            sync_folder(self._state_dir)

    def _parts(self) -> list[Path]:
        """Also files that a crash left half written."""
        entries = self._state_dir.iterdir()
        return [each for each in entries if each.name.removesuffix(".new") in _OF_THE_SWARM]

    def begin(self) -> None:
        """Called before this manager enters a swarm: until `save`, nothing of that swarm is worth keeping."""
        self.erase()
        replace_file(self._state_dir / _ENTERING, b"")

    def clean_up_after_crash(self) -> None:
        """Take away what a crash left of `erase`, and of an attempt to enter a swarm.

        An attempt that has an identity was successful, whatever is lost later.
        """
        if self._identity.certificate.exists():
            (self._state_dir / _ENTERING).unlink(missing_ok=True)
        if (self._state_dir / _ENTERING).exists() or (self._state_dir / _ERASING).exists():
            self.erase()
