"""The cluster's certificate authority: an ECDSA P-256 root, and the certificates that it issues.

A certificate's subject is the holder's identity: CN = node id, OU = role, O = cluster id. The authority sets
the subject, and uses only the public key of a signing request.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmnet.core.errors import Internal, InvalidArgument
from swarmnet.core.grpc_channels import MANAGER_NAME
from swarmnet.core.identity.tokens import root_digest
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S, CLOCK_SKEW_S, ROOT_LIFETIME_S
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import new_key, private_pem
from swarmnet.manager.identity import CallerRole

_SKEW: Final = timedelta(seconds=CLOCK_SKEW_S)
_MAX_CSR_BYTES: Final = 16 * 1024


@dataclass(frozen=True, slots=True)
class Subject:
    """The identity in a certificate: node or client id, role and cluster."""

    node_id: str
    role: CallerRole
    cluster_id: str

    def name(self) -> x509.Name:
        return x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, self.cluster_id),
                x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, self.role.value),
                x509.NameAttribute(NameOID.COMMON_NAME, self.node_id),
            ]
        )

    def dns_names(self) -> list[x509.DNSName]:
        names = [self.node_id, MANAGER_NAME] if self.role is CallerRole.MANAGER else [self.node_id]
        return [x509.DNSName(name) for name in names]


class Authority:
    """The root certificate with its private key."""

    def __init__(self, root: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._root = root
        self._key = key
        self.root_pem = root.public_bytes(Encoding.PEM)
        self.digest = root_digest(root.public_bytes(Encoding.DER))

    @classmethod
    def create(cls, cluster_id: str, now: datetime) -> Authority:
        """Generate a new root CA, valid for 20 years from `now`."""
        key = new_key()
        name = x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
                x509.NameAttribute(NameOID.COMMON_NAME, "swarmnet-ca"),
            ]
        )
        usage = _key_usage(sign_certificates=True)
        root = (
            _builder(name, name, key.public_key(), now, ROOT_LIFETIME_S)
            .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
            .add_extension(usage, critical=True)
            .sign(key, SHA256())
        )
        return cls(root, key)

    @classmethod
    def load(cls, root_pem: bytes, key_pem: SecretBytes) -> Authority:
        """Load a root CA from its PEM certificate and private key."""
        key = load_pem_private_key(key_pem.reveal(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey), "roots are made here, with EC keys"
        return cls(x509.load_pem_x509_certificate(root_pem), key)

    @property
    def key_pem(self) -> SecretBytes:
        return private_pem(self._key)

    def issue(
        self, csr_pem: bytes, subject: Subject, now: datetime, lifetime_s: float = CERTIFICATE_LIFETIME_S
    ) -> bytes:
        """Issue a PEM certificate for a signing request's key. It expires no later than the root.

        Raise InvalidArgument if the request is malformed, not for an ECDSA P-256 key, or not signed with that
        key.
        """
        public = proven_key(csr_pem)
        lifetime_s = min(lifetime_s, (self._root.not_valid_after_utc - now).total_seconds())
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        certificate = (
            _builder(subject.name(), self._root.subject, public, now, lifetime_s)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(sign_certificates=False), critical=True)
            .add_extension(usage, critical=False)
            .add_extension(x509.SubjectAlternativeName(subject.dns_names()), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self._key, SHA256())
        )
        return certificate.public_bytes(Encoding.PEM)

    def certify(self, root_pem: bytes, now: datetime) -> bytes:
        """Cross-sign another root, so that peers that trust this root accept the other's certificates.

        Return the PEM cross-certificate, which expires with the earlier of the two roots.
        """
        other = x509.load_pem_x509_certificate(root_pem)
        until = min(self._root.not_valid_after_utc, other.not_valid_after_utc)
        public = other.public_key()
        assert isinstance(public, ec.EllipticCurvePublicKey), "as every root here"
        certificate = (
            _builder(
                other.subject,
                self._root.subject,
                public,
                now,
                (until - now).total_seconds(),
                identifier=key_identifier(other),
            )
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(sign_certificates=True), critical=True)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self._key, SHA256())
        )
        return certificate.public_bytes(Encoding.PEM)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the root's own key identifier, however it was computed. Verifiers match it (RFC 5280,
        4.2.1.1).
        """
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_identifier(self._root))


def key_identifier(certificate: x509.Certificate) -> x509.SubjectKeyIdentifier:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.SubjectKeyIdentifier.from_public_key(certificate.public_key())


def subject_of(certificate: x509.Certificate) -> Subject:
    """Return the identity in a certificate's subject. Raise Internal if it is not a swarmnet identity."""
    try:
        cluster_id, role, node_id = (
            str(certificate.subject.get_attributes_for_oid(oid)[0].value)
            for oid in (
                NameOID.ORGANIZATION_NAME,
                NameOID.ORGANIZATIONAL_UNIT_NAME,
                NameOID.COMMON_NAME,
            )
        )
        return Subject(node_id, CallerRole(role), cluster_id)
    except (IndexError, ValueError) as error:
        raise Internal(
            "the certificate's subject lacks a node, role or cluster", hint="Leave the swarm and join again."
        ) from error


def proven_key(csr_pem: bytes) -> ec.EllipticCurvePublicKey:
    """Return the key of a signing request. Raise InvalidArgument unless that key signed it."""
    hint = "Send a PEM certificate signing request for an ECDSA P-256 key, signed with that key."
    if len(csr_pem) > _MAX_CSR_BYTES:
        raise InvalidArgument("the certificate signing request is too long", hint=hint)
    try:
        csr = x509.load_pem_x509_csr(csr_pem)
        proven = csr.is_signature_valid
        public = csr.public_key()
    except Exception as error:  # the parser raises many types, which all mean a malformed request
        raise InvalidArgument("not a certificate signing request", hint=hint) from error
    if not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, ec.SECP256R1):
        raise InvalidArgument("the certificate signing request is not for an ECDSA P-256 key", hint=hint)
    if not proven:
        raise InvalidArgument("the certificate signing request is not signed with its own key", hint=hint)
    return public


def _builder(
    name: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    now: datetime,
    lifetime_s: float,
    *,
    identifier: x509.SubjectKeyIdentifier | None = None,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SKEW)
        .not_valid_after(now + timedelta(seconds=lifetime_s))
        .add_extension(identifier or x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _key_usage(*, sign_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not sign_certificates,
        key_cert_sign=sign_certificates,
        crl_sign=sign_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
