"""ECDSA P-256 test certificates for stores that require TLS."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def write_certificates(folder: Path, *hosts: str) -> None:
    """Write root.pem, and a certificate.pem and key.pem that both the servers at `hosts` and clients use."""
    root_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    root_name = _common_name("root")
    root = _builder(root_name, root_name, root_key.public_key())
    root = root.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address(each)) for each in hosts])
    leaf = _builder(_common_name("member"), root_name, key.public_key()).add_extension(
        address, critical=False
    )
    for name, builder in (("root.pem", root), ("certificate.pem", leaf)):
        (folder / name).write_bytes(builder.sign(root_key, hashes.SHA256()).public_bytes(Encoding.PEM))
    raw = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "key.pem").write_bytes(raw)


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])


def _builder(name: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=1))
    )


class Authority:
    """A CA that can issue several certificates, as for a renewal."""

    def __init__(self) -> None:
        self._key, self._name = ec.generate_private_key(ec.SECP256R1()), _common_name("root")
        root = _builder(self._name, self._name, self._key.public_key())
        root = root.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        self._root = root.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def issue(
        self,
        folder: Path,
        host: str,
        *,
        expired: bool = False,
        key: CertificateIssuerPrivateKeyTypes | None = None,
    ) -> None:
        """Write the same three files as `write_certificates`."""
        key, now = key or ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        start, end = now - timedelta(days=2), now + timedelta(days=-1 if expired else 1)
        leaf = x509.CertificateBuilder(
            self._name, _common_name("member"), key.public_key(), x509.random_serial_number(), start, end
        ).add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))]), critical=False)
        folder.mkdir(exist_ok=True)
        (folder / "root.pem").write_bytes(self._root)
        (folder / "certificate.pem").write_bytes(
            leaf.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)
        )
        (folder / "key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
