"""Client certificates: saving, and renewal at the end of a command."""

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from cryptography import x509

from swarmnet.cli.connection.endpoint import Credentials, credentials_in
from swarmnet.cli.connection.file_sets import replace_together
from swarmnet.cli.output.printing import echo
from swarmnet.client import renewal
from swarmnet.client.identity import Identity
from swarmnet.client.lockout import READER_ROLE, role_of
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.core.secret import SecretBytes

if TYPE_CHECKING:
    from swarmnet.api.v1.ca_pb2 import IssueCertificateResponse


def save(folder: str, key: SecretBytes, certificate_pem: str, root_pem: str) -> Credentials:
    """Write the root, certificate and key with mode 0600. On failure, raise InvalidArgument and keep the
    previous files."""
    files = credentials_in(folder)
    try:
        os.makedirs(folder, mode=0o700, exist_ok=True)
        replace_together(
            {
                files.root: root_pem.encode(),
                files.certificate: certificate_pem.encode(),
                files.key: key.reveal(),
            }
        )
    except OSError as error:
        raise InvalidArgument(
            f"cannot write credentials to {folder}: {error.strerror}",
            hint="Choose a writable directory.",
        ) from None
    return files


def renew(certify: Callable[[str], IssueCertificateResponse], credentials: Credentials) -> None:
    """Renew the client certificate in place. Print a warning if that fails."""
    try:
        identity = Identity.in_files(*credentials)
        with identity.locked() as is_locked:
            if is_locked:  # otherwise another process is renewing it
                renewal.save(renewal.renewed(identity, certify))
    except renewal.FAILURES as error:
        why = error.message if isinstance(error, SwarmnetError) else str(error)
        echo(
            f"Warning: cannot renew {credentials.certificate}: {why}\n"
            "Run `swarmnet swarm credentials create DIR` on a manager to create new credentials.",
            err=True,
        )


def is_read_only(certificate_pem: str) -> bool:
    """Report whether a client certificate grants only read access."""
    return role_of(x509.load_pem_x509_certificate(certificate_pem.encode())) == READER_ROLE
