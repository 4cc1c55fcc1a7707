"""X.509 helpers for all nodes: parsing, issuer checks, root digests and renewal times.

All arguments are PEM. A chain is a node's certificate, followed during a root rotation by the new root
cross-signed by the old one (RFC 5280), so that peers that trust only the old root accept it. `roots_pem`
holds the trusted roots, of which the first issues certificates.
"""

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from swarmnet.core.identity.tokens import root_digest
from swarmnet.core.limits import CLOCK_SKEW_S, RENEW_BETWEEN


def parse_certificates(pem: bytes) -> list[x509.Certificate]:
    """Parse one or more PEM certificates. Raise ValueError for any invalid input."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from None


def is_anchored(chain_pem: bytes, roots_pem: bytes) -> bool:
    """Report whether a trusted root issued the chain's first certificate, directly or through the chain.

    Raise ValueError for invalid PEM.
    """
    certificate, *intermediates = parse_certificates(chain_pem)
    for issuer in intermediates:
        if not is_anchored_directly(certificate, roots_pem) and _issued(issuer, certificate):
            certificate = issuer
    return is_anchored_directly(certificate, roots_pem)


def is_anchored_directly(certificate: x509.Certificate, roots_pem: bytes) -> bool:
    return any(_issued(root, certificate) for root in parse_certificates(roots_pem))


def is_issued_by_first_root(chain_pem: bytes, roots_pem: bytes) -> bool:
    """Report whether the first trusted root directly issued the chain's first certificate."""
    return _issued(parse_certificates(roots_pem)[0], parse_certificates(chain_pem)[0])


def issuing_root_digest(chain_pem: bytes, roots_pem: bytes) -> str:
    """Return the digest of the root that directly issued the chain's first certificate; empty if none did."""
    certificate = parse_certificates(chain_pem)[0]
    found = (root for root in parse_certificates(roots_pem) if _issued(root, certificate))
    return next((root_digest(root.public_bytes(Encoding.DER)) for root in found), "")


def digest_of(root_pem: bytes) -> str:
    """Return the first root's digest, as used in join tokens. Raise ValueError for invalid PEM."""
    return digests_of(root_pem)[0]


def pinned_root(response_pem: bytes, digest: str) -> bytes:
    """Return the root certificate from an unauthenticated response, if it matches a join token's digest.

    The certificate is re-encoded, because a TLS library would trust any other certificate in the response
    too. Unless the response is exactly that root, raise ValueError with a description of its contents.
    """
    try:
        roots = parse_certificates(response_pem)
    except ValueError:
        raise ValueError("no certificate") from None
    if len(roots) != 1:
        raise ValueError(f"{len(roots)} certificates instead of one")
    root_der = roots[0].public_bytes(Encoding.DER)
    if (actual_digest := root_digest(root_der)) != digest:
        raise ValueError(actual_digest)
    return roots[0].public_bytes(Encoding.PEM)


def digests_of(roots_pem: bytes) -> list[str]:
    """Return the digest of each root certificate, in order."""
    return [root_digest(root.public_bytes(Encoding.DER)) for root in parse_certificates(roots_pem)]


def is_valid_at(certificate: x509.Certificate, now: datetime) -> bool:
    return certificate.not_valid_before_utc <= now < certificate.not_valid_after_utc


def has_valid_root(roots_pem: bytes, now: datetime) -> bool:
    """Report whether any root is valid. If none is, the clock is wrong and no new certificate can help."""
    return any(is_valid_at(root, now) for root in parse_certificates(roots_pem))


def validity_problem(chain_pem: bytes, now: datetime) -> str:
    """Return "expired at ..." or "is not valid until ..." for the first certificate; empty if it is valid."""
    certificate = parse_certificates(chain_pem)[0]
    if is_valid_at(certificate, now):
        return ""
    if now < certificate.not_valid_before_utc:
        return f"is not valid until {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    return f"expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"


def expires_at(chain_pem: bytes) -> datetime:
    """Return the expiry time of the chain's first certificate."""
    return parse_certificates(chain_pem)[0].not_valid_after_utc


def renew_at(chain_pem: bytes, point: float) -> datetime:
    """Return when to renew a certificate: the fraction `point` (0 to 1) into its renewal window.

    The window is measured from the time of issue, without the backdating for clock skew.
    """
    certificate = parse_certificates(chain_pem)[0]
    issued_at = certificate.not_valid_before_utc + timedelta(seconds=CLOCK_SKEW_S)
    earliest, latest = RENEW_BETWEEN
    return issued_at + (certificate.not_valid_after_utc - issued_at) * (
        earliest + (latest - earliest) * point
    )


def _issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError:
        return False
    return True
