"""A node's identity on disk: certificates/{node.pem,node.key,root.pem}, mode 0600, replaced atomically.

A renewal first writes the new key next to the old one, so the key exists for whichever certificate a crash
leaves behind.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final, Protocol

from swarmnet.core.errors import Internal
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import Identity
from swarmnet.host.system.files import remove_file, replace_file, sync_folder

_KEY: Final = "node.key"
_NEXT_KEY: Final = "node.key.next"
_PORTS: Final = "bootstrap-ports"


class Sealing(Protocol):
    """The encryption of the private key on disk. A manager uses its key-encryption key."""

    def seal(self, key: SecretBytes) -> bytes: ...

    def open(self, written: bytes) -> Iterable[SecretBytes]:
        """Return the candidate keys decrypted from a key file; none if it cannot be decrypted."""


class Plain:
    """A `Sealing` that stores the private key unencrypted, for hosts whose disk has no other secrets."""

    def seal(self, key: SecretBytes) -> bytes:
        return key.reveal()

    def open(self, written: bytes) -> Iterable[SecretBytes]:
        return (SecretBytes(written),)


class IdentityFiles:
    """The identity files in a state directory. All methods block on disk I/O."""

    def __init__(self, state_dir: Path, sealing: Sealing) -> None:
        self.folder = state_dir / "certificates"
        self.certificate = self.folder / "node.pem"
        self._sealing = sealing

    def load(self) -> Identity | None:
        """Return the stored identity, or None. Raise Internal if the files are unreadable or do not match."""
        if not self.certificate.exists():
            return None
        try:
            for name in (_KEY, _NEXT_KEY):
                if (identity := self._with_key(name)) is not None:
                    return identity
        except (OSError, ValueError) as error:
            raise self._damaged(str(error)) from error
        raise self._damaged("the certificate does not match the private key or the root CA")

    def save(self, identity: Identity) -> None:
        """Write the identity durably."""
        self._finish_interrupted_save()
        if identity.bootstrap_ports != self._ports():
            replace_file(self.folder / _PORTS, " ".join(map(str, identity.bootstrap_ports)).encode())
        replace_file(self.folder / _NEXT_KEY, self._sealing.seal(identity.key))
        replace_file(self.folder / "root.pem", identity.root_pem)
        replace_file(self.certificate, identity.certificate_pem)
        (self.folder / _NEXT_KEY).replace(self.folder / _KEY)
        sync_folder(self.folder)

    def _with_key(self, name: str) -> Identity | None:
        """Return the identity if the key file `name` matches the stored certificate, or None."""
        certificate, root = self.certificate.read_bytes(), (self.folder / "root.pem").read_bytes()
        written = self.folder / name
        keys = self._sealing.open(written.read_bytes()) if written.exists() else ()
        found = (Identity(certificate, key, root, self._ports()) for key in keys)
        return next((identity for identity in found if identity.fits()), None)

    def _ports(self) -> tuple[int, ...]:
        path = self.folder / _PORTS
        words = path.read_bytes().split() if path.exists() else []
        return tuple(int(each) for each in words if each.isdigit())

    def _finish_interrupted_save(self) -> None:
        """Finish a save that crashed while the current key was still in `node.key.next`."""
        try:
            in_use = self._with_key(_NEXT_KEY) is not None
        except OSError, ValueError:  # no valid identity exists that could be lost
            return
        if in_use:
            (self.folder / _NEXT_KEY).replace(self.folder / _KEY)
            sync_folder(self.folder)

    def erase(self) -> None:
        """Delete the identity files, starting with the private key."""
        for name in (_KEY, _NEXT_KEY, "node.pem", "root.pem", _PORTS):
            remove_file(self.folder / name)
        if self.folder.exists():
            sync_folder(self.folder)

    def _damaged(self, reason: str) -> Internal:
        return Internal(
            f"the identity in {self.folder} cannot be used: {reason}",
            hint="Restore the folder from a backup, or remove it and join the swarm again.",
        )
