"""The files in a manager's state directory other than Raft's: its identity and the key file `kek`.

The private key is encrypted with the key-encryption key, as Raft's data keys are (keyfile.py).
"""

import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.identity.certificates import parse_certificates
from swarmnet.core.secret import SecretBytes
from swarmnet.host.daemon.directories import set_format
from swarmnet.host.node import address_choice
from swarmnet.host.node.identity import Identity
from swarmnet.host.node.identity_files import IdentityFiles
from swarmnet.host.system.files import replace_file, sync_folder
from swarmnet.manager.ca.authority import Subject, subject_of
from swarmnet.manager.ca.keyfile import KeyFile
from swarmnet.manager.raft.storage.directory import has_log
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
        if not self._lock.exists:  # `keks` would put a new file in the place of the lost one
            return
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
        """Return the subject of this manager's certificate, or None if it is lost or damaged. This works
        while locked."""
        try:
            return subject_of(parse_certificates(self._identity.certificate.read_bytes())[0])
        except FileNotFoundError, ValueError:
            return None

    def node_id(self) -> str:
        """Return this manager's node id, even if its certificate is lost; empty if no file records it."""
        if (subject := self.subject()) is not None:
            return subject.node_id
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
            _remove(self._state_dir / "raft")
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
                if entry.name != _ERASING:
                    _remove(entry)
            sync_folder(self._state_dir)
            set_format(self._state_dir, 1)  # any release may use the empty directory
            (self._state_dir / _ERASING).unlink()
            sync_folder(self._state_dir)

    def _swarm_files(self) -> list[Path]:
        """Return the swarm's files and directories, including files that a crash left half written."""
        entries = self._state_dir.iterdir()
        return [each for each in entries if each.name.removesuffix(".new") in _SWARM_FILES]

    def is_erasing(self) -> bool:
        """Report whether an `erase` has begun and not finished."""
        return (self._state_dir / _ERASING).exists()

    def holds_swarm(self) -> bool:
        """Report whether the disk has a member's identity or log, even a locked or damaged one.

        The remains of an `erase`, or of an attempt that never saved its identity, do not count.
        """
        if self.is_erasing():
            return False
        if self._identity.certificate.exists() or (self._state_dir / _NODE_ID).exists():
            return True
        return has_log(self._state_dir / "raft") and not (self._state_dir / _ENTERING).exists()

    def erase_identity(self) -> None:
        """Erase a node that is not in Raft. Raise FailedPrecondition if the disk has a Raft log."""
        if has_log(self._state_dir / "raft"):
            raise self._occupied()
        self.erase()

    def begin(self) -> None:
        """Mark the start of an init, join, restore or promotion. A crash before `save` discards it.

        Raise FailedPrecondition, and change nothing, if the directory holds a swarm.
        """
        if self.holds_swarm():
            raise self._occupied()
        self.erase()
        replace_file(self._state_dir / _ENTERING, b"")

    def clean_up_after_crash(self) -> None:
        """Finish an interrupted `erase`, or discard an interrupted init, join or restore.

        An attempt that saved its certificate succeeded, and is kept.
        """
        if self.holds_swarm():
            (self._state_dir / _ENTERING).unlink(missing_ok=True)
        elif (self._state_dir / _ENTERING).exists() or self.is_erasing():
            self.erase()

    def _occupied(self) -> FailedPrecondition:
        return FailedPrecondition(
            f"{self._state_dir} already holds a manager's state",
            hint="Nothing was changed. Restart swarmnet-manager to use that state.",
        )


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
