"""The reasons for which a manager and a client refuse each other's certificates."""

import socket
import ssl
from datetime import UTC, datetime
from typing import Final

from cryptography import x509

from swarmnet.client.identity import Identity
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.identity.certificates import is_anchored, is_anchored_directly, parse_certificates
from swarmnet.core.text import hostport

CLIENT_ROLE: Final = "swarmnet-client"
READER_ROLE: Final = "swarmnet-reader"
_HANDSHAKE_TIMEOUT_S: Final = 1.0
_OTHER_ROOT: Final = (
    "the manager has another root certificate, because the root was rotated while this client did not renew, "
    "or because it belongs to another swarm"
)


def role_of(certificate: x509.Certificate) -> str:
    units = certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
    return ",".join(str(unit.value) for unit in units)


def own_flaw(identity: Identity) -> str:
    """Return why any manager would reject the identity, or an empty string if it looks valid."""
    root, name = identity.files[:2] or ("its root certificate", "the client certificate")
    try:
        certificate = parse_certificates(identity.certificate_pem)[0]
        anchored = is_anchored(identity.certificate_pem, identity.root_pem)
    except ValueError as error:
        return f"cannot read the certificates: {error}"
    now = datetime.now(UTC)
    if certificate.not_valid_after_utc < now:
        return f"{name} expired on {certificate.not_valid_after_utc:%Y-%m-%d %H:%M:%S} UTC"
    if certificate.not_valid_before_utc > now:
        return f"{name} is not valid before {certificate.not_valid_before_utc} UTC"
    if not anchored:
        return f"{name} was not issued by the cluster of {root}"
    if role_of(certificate) not in (CLIENT_ROLE, READER_ROLE):
        return f"{name} does not have the role {CLIENT_ROLE}"
    return ""


def diagnose(identity: Identity, address: str) -> str:
    """Return why the identity cannot connect to a manager that answers, or "" if it is not the cause."""
    try:
        with socket.create_connection(hostport.split(address, 0), _HANDSHAKE_TIMEOUT_S) as connection:
            if flaw := own_flaw(identity):
                return flaw
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            # Nothing is sent. Verifying would hide a rotation, in which the old root signs the new one.
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.set_alpn_protocols(["h2"])
            with context.wrap_socket(connection) as secured:
                theirs = x509.load_der_x509_certificate(secured.getpeercert(binary_form=True) or b"")
        return "" if is_anchored_directly(theirs, identity.root_pem) else _OTHER_ROOT
    except OSError, ValueError, InvalidArgument:
        return ""
