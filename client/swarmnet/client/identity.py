"""A client's certificate and key, and their files."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.saved_text import unindented
from swarmnet.host.system.folder_lock import try_lock


@dataclass(frozen=True, slots=True)
class Identity:
    """A client certificate (role swarmnet-client), its private key and the swarm's root CA, all in PEM."""

    root_pem: bytes
    certificate_pem: bytes
    key_pem: SecretBytes
    files: tuple[str, ...] = field(default=(), compare=False)
    """The paths of those three, if they came from files. Clients reread them, and save renewals there."""

    @classmethod
    def in_folder(cls, folder: Path) -> Identity:
        """Load the files written by `swarmnet swarm credentials`. Raise InvalidArgument if unreadable."""
        return cls.in_files(folder / "ca.pem", folder / "cert.pem", folder / "key.pem")

    @classmethod
    def in_files(cls, *files: Path | str) -> Identity:
        """Load the root CA, the certificate and the key from three files, in that order."""
        try:
            root, certificate, key = (unindented(Path(each).read_bytes()) for each in files)
        except OSError as error:
            raise InvalidArgument(
                f"cannot read {error.filename}: {error.strerror}",
                hint="Run `swarmnet swarm credentials create DIR` on a manager to create the files.",
            ) from None
        return cls(root, certificate, SecretBytes(key), tuple(map(os.path.abspath, files)))

    @property
    def trusts_several_roots(self) -> bool:
        """True if it was issued during a root rotation, and still trusts the old root."""
        return self.root_pem.count(b"-----BEGIN CERTIFICATE-----") > 1

    @contextmanager
    def locked(self) -> Iterator[bool]:
        """Try to lock the certificate's directory for the block, and yield whether that succeeded."""
        if not self.files:
            yield True
            return
        with try_lock(os.path.dirname(self.files[1])) as is_locked:
            yield is_locked
