"""Client certificates: saving, renewal, and diagnosis after a failed connection."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from swarmnet.cli.connection.contexts import write_private
from swarmnet.cli.connection.endpoint import Credentials, credentials_in
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.core.identity.certificates import is_anchored
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.saved_text import unindented
from swarmnet.host.node.identity import signing_request

if TYPE_CHECKING:
    from swarmnet.api.v1.ca_pb2 import IssueCertificateResponse

CLIENT_ROLE: Final = "swarmnet-client"
_READER_ROLE: Final = "swarmnet-reader"


def save(folder: str, key: SecretBytes, certificate_pem: str, root_pem: str) -> Credentials:
    """Write the root, certificate and key with mode 0600. Raise InvalidArgument if that fails."""
    files = credentials_in(folder)
    try:
        os.makedirs(folder, mode=0o700, exist_ok=True)
        write_private(files.root, root_pem.encode())
        write_private(files.certificate, certificate_pem.encode())
        write_private(files.key, key.reveal())
    except OSError as error:
        raise InvalidArgument(
            f"cannot write credentials to {folder}: {error.strerror}",
            hint="Choose a writable directory.",
        ) from None
    return files


def renew(certify: Callable[[str], IssueCertificateResponse], credentials: Credentials) -> None:
    """Renew the client certificate in place. Print a warning if that fails.

    The key is kept, so that concurrent processes always read a matching certificate and key.
    """
    try:
        with _locked(credentials.certificate) as acquired:
            if not acquired:  # another process is renewing it
                return
            key = serialization.load_pem_private_key(unindented(Path(credentials.key).read_bytes()), None)
            if not isinstance(key, ec.EllipticCurvePrivateKey):
                raise InvalidArgument(f"{credentials.key} is not an ECDSA key")
            answer = certify(signing_request(key).decode())
            write_private(credentials.root, answer.root_certificate_pem.encode())
            write_private(credentials.certificate, answer.certificate_pem.encode())
    except (OSError, ValueError, TypeError, SwarmnetError) as error:
        why = error.message if isinstance(error, SwarmnetError) else str(error)
        echo(
            f"Warning: cannot renew {credentials.certificate}: {why}\n"
            "Run `swarmnet swarm credentials create DIR` on a manager to create new credentials.",
            err=True,
        )


@contextmanager
def _locked(file: str) -> Iterator[bool]:
    """Try to lock the file's directory for the block, and yield whether the lock was acquired."""
    descriptor = os.open(os.path.dirname(os.path.abspath(file)), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield True
    except BlockingIOError:
        yield False
    finally:
        os.close(descriptor)


def diagnose_credentials(credentials: Credentials) -> str:
    """Return why a manager would reject these credentials, or an empty string if they look valid."""
    try:
        certificate = x509.load_pem_x509_certificate(unindented(Path(credentials.certificate).read_bytes()))
        roots = unindented(Path(credentials.root).read_bytes())
        anchored = is_anchored(unindented(Path(credentials.certificate).read_bytes()), roots)
    except (OSError, ValueError) as error:
        return f"cannot read the certificates: {error}"
    now = datetime.now(UTC)
    if certificate.not_valid_after_utc < now:
        return f"{credentials.certificate} expired on {certificate.not_valid_after_utc:%Y-%m-%d %H:%M:%S} UTC"
    if certificate.not_valid_before_utc > now:
        return f"{credentials.certificate} is not valid before {certificate.not_valid_before_utc} UTC"
    if not anchored:
        return f"{credentials.certificate} was not issued by the cluster of {credentials.root}"
    units = certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
    if [unit.value for unit in units] not in ([CLIENT_ROLE], [_READER_ROLE]):
        return f"{credentials.certificate} does not have the role {CLIENT_ROLE}"
    return ""


def is_read_only(certificate_pem: str) -> bool:
    """Report whether a client certificate grants only read access."""
    certificate = x509.load_pem_x509_certificate(certificate_pem.encode())
    units = certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
    return [unit.value for unit in units] == [_READER_ROLE]
