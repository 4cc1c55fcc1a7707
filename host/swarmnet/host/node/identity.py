"""A node's identity: its certificate, its private key and the root CAs that it trusts."""

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import NameOID

from swarmnet.core.errors import Internal
from swarmnet.core.identity import certificates
from swarmnet.core.identity.certificates import is_anchored, is_issued_by_first_root
from swarmnet.core.secret import SecretBytes

MANAGER: Final = "swarmnet-manager"
WORKER: Final = "swarmnet-worker"
"""The role names used in certificates."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A node's certificate chain, private key and trusted roots, in PEM (core/identity/certificates.py)."""

    certificate_pem: bytes
    key: SecretBytes
    root_pem: bytes
    bootstrap_ports: tuple[int, ...] = ()
    """The managers' ports that reissue a worker's expired certificate; empty for the default."""

    @property
    def node_id(self) -> str:
        return self._subject(NameOID.COMMON_NAME)

    @property
    def cluster_id(self) -> str:
        return self._subject(NameOID.ORGANIZATION_NAME)

    @property
    def role(self) -> str:
        return self._subject(NameOID.ORGANIZATIONAL_UNIT_NAME)

    def fits(self) -> bool:
        """Report whether the certificate chains to a trusted root and matches the private key.

        Raise ValueError if the certificate or key cannot be parsed.
        """
        key = load_pem_private_key(self.key.reveal(), None)
        return (
            isinstance(key, ec.EllipticCurvePrivateKey)
            and key.public_key() == self._certificate().public_key()
            and is_anchored(self.certificate_pem, self.root_pem)
        )

    def is_current(self) -> bool:
        """Report whether the certificate was issued by the currently active root CA."""
        return is_issued_by_first_root(self.certificate_pem, self.root_pem)

    def is_valid(self, now: datetime) -> bool:
        return certificates.is_valid_at(self._certificate(), now)

    def expires_at(self) -> datetime:
        return certificates.expires_at(self.certificate_pem)

    def renew_at(self, point: float) -> datetime:
        """Return the time to renew the certificate: the fraction `point` (0 to 1) into its renewal window."""
        return certificates.renew_at(self.certificate_pem, point)

    def _certificate(self) -> x509.Certificate:
        return certificates.parse_certificates(self.certificate_pem)[0]

    def _subject(self, oid: x509.ObjectIdentifier) -> str:
        """Return one attribute of the certificate's subject. Raise Internal if it is missing."""
        if not (names := self._certificate().subject.get_attributes_for_oid(oid)):
            raise Internal(
                "the certificate's subject lacks a node ID, role or cluster ID",
                hint="Run `swarmnet info` on that host for details.",
            )
        return str(names[0].value)


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """A private key and its certificate signing request (PEM)."""

    key: SecretBytes
    pem: bytes

    def certified(self, certificate_pem: str, root_pem: str) -> Identity | None:
        """Return the Identity of this key, its issued certificate and the roots; None on a mismatch."""
        identity = Identity(certificate_pem.encode(), self.key, root_pem.encode())
        try:
            return identity if identity.fits() else None
        except ValueError, UnsupportedAlgorithm:
            return None


def make_request(key_pem: SecretBytes | None = None) -> SigningRequest:
    """Create a certificate signing request for the given private key, or for a new one."""
    key = new_key() if key_pem is None else load_pem_private_key(key_pem.reveal(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "node keys are always elliptic-curve keys"
    return SigningRequest(private_pem(key), signing_request(key))


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def private_pem(key: ec.EllipticCurvePrivateKey) -> SecretBytes:
    return SecretBytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def signing_request(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a certificate signing request (PEM) with an empty subject; the managers choose the subject."""
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, SHA256())
    return request.public_bytes(Encoding.PEM)
