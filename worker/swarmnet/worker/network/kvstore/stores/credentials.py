"""The files with which a host and its cluster store authenticate each other.

They are read for each connection, so they may be replaced at any time. An unusable file raises an
InvalidArgument that names it and quotes none of it.
"""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple, Self

from cryptography import x509

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.saved_text import decode, saved_text, unindented
from swarmnet.host.system import libc

CA, CERTIFICATE, KEY, PASSWORD = "kv.cacertfile", "kv.certfile", "kv.keyfile", "kv.passwordfile"
_PEM_HINT: Final = f"{CA}, {CERTIFICATE} and {KEY} are PEM files; the key has no password."


class LoadedTls(NamedTuple):
    """The TLS files at one moment: as a client context, and as PEM for gRPC."""

    context: ssl.SSLContext
    root: bytes
    certificate: bytes | None = None
    key: SecretBytes | None = None

    def expired_at(self) -> datetime | None:
        """Return the end of the client certificate's validity, if that has passed."""
        try:
            end = x509.load_pem_x509_certificate(self.certificate or b"").not_valid_after_utc
        except ValueError:
            return None
        return end if end < datetime.now(UTC) else None


class Credentials(NamedTuple):
    """What one connection uses. Only ZooKeeper takes more than one password."""

    tls: LoadedTls | None
    passwords: tuple[SecretBytes, ...]

    @property
    def password(self) -> str:
        return self.passwords[0].reveal().decode() if self.passwords else ""


@dataclass(frozen=True, slots=True)
class Tls:
    """The PEM files for TLS to the store. The certificate and key are None without a client certificate."""

    root_file: Path
    certificate_file: Path | None = None
    key_file: Path | None = None

    def context(self) -> ssl.SSLContext:
        return self.load().context

    def load(self) -> LoadedTls:
        root = unindented(read_file(self.root_file, CA))
        context = _trusting(root, self.root_file)
        if self.certificate_file is None or self.key_file is None:
            return LoadedTls(context, root)
        certificate = unindented(read_file(self.certificate_file, CERTIFICATE))
        _trusting(certificate, self.certificate_file)  # the next step would not say which file is damaged
        key = unindented(read_file(self.key_file, KEY))
        try:
            with _as_file(certificate) as certificate_path, _as_file(key) as key_path:
                context.load_cert_chain(certificate_path, key_path, password=b"")
        except ssl.SSLError as error:
            why = f" ({error.reason})" if error.reason else ""
            raise _unusable(f"{self.key_file} holds no key for {self.certificate_file}{why}") from None
        return LoadedTls(context, root, certificate, SecretBytes(key))


@dataclass(frozen=True, slots=True)
class PasswordFile:
    """The file of kv.passwordfile, and its contents when the worker started."""

    path: Path
    at_start: SecretBytes
    is_pipe: bool

    @classmethod
    def open(cls, path: Path) -> Self:
        return cls(path, SecretBytes(read_file(path, PASSWORD)), not path.is_file())

    def load(self) -> tuple[SecretBytes, ...]:
        """Return the first line, and then the other lines that are not blank."""
        raw = self.at_start.reveal() if self.is_pipe else read_file(self.path, PASSWORD)
        try:
            first, *others = saved_text(raw).split("\n")
        except ValueError as error:
            raise self._unusable(f"is not UTF-8 text: {error}") from None
        # One that was always empty is meant to be.
        if not first and decode(self.at_start.reveal()).partition("\n")[0]:
            raise self._unusable("has an empty first line")
        return tuple(SecretBytes(each.encode()) for each in (first, *filter(str.strip, others)))

    def _unusable(self, why: str) -> InvalidArgument:
        return InvalidArgument(
            f"the password file {self.path} for the cluster store {why}",
            hint="Write the password or token into its first line.",
        )


def read_file(path: Path, option: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}", hint=f"Check the option {option}."
        ) from None


def _trusting(pem: bytes, source: Path) -> ssl.SSLContext:
    """Return a client context that trusts only the certificates in `pem`."""
    try:
        with _as_file(pem) as path:
            context = ssl.create_default_context(cafile=path)
    except ssl.SSLError:
        raise _unusable(f"{source} holds no certificate, or an incomplete one") from None
    # Set since Python 3.13. It refuses roots without a key usage extension, as `openssl req -x509`
    # makes them: an upgrade would cut this host from its store. All else is still checked.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA will do, on every Python
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a file in memory, because `ssl` loads keys only from files."""
    with os.fdopen(libc.memfd_create("swarmnet-store-tls"), "wb") as file:
        file.write(content)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def _unusable(why: str) -> InvalidArgument:
    return InvalidArgument(f"the TLS files for the cluster store cannot be used: {why}", hint=_PEM_HINT)
