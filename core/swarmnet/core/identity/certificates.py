"""Certificates as all sides look at them: who issued one, which roots vouch for it, when to renew.

Everything is PEM. A chain is a node's certificate and, while the root is being replaced, the new root's key
certified by the old root (a cross-certificate, RFC 5280): with it, a peer that trusts only the old root
accepts the new one. Roots are the certificates to trust; the first of them issues.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from swarmnet.core.identity.tokens import root_digest
from swarmnet.core.limits import CLOCK_SKEW_S, RENEW_BETWEEN


def parse_certificates(pem: bytes) -> list[x509.Certificate]:
    """The certificates, at least one. ValueError for anything else, also where the library raises another
    error."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from None


def is_anchored(chain_pem: bytes, roots_pem: bytes) -> bool:
    """Whether one of the roots vouches for the chain's first certificate, through the rest if need be.

    ValueError for what is no PEM certificate.
    """
    certificate, *between = parse_certificates(chain_pem)
    for issuer in between:
        if not is_anchored_directly(certificate, roots_pem) and _issued(issuer, certificate):
            certificate = issuer
    return is_anchored_directly(certificate, roots_pem)


def is_anchored_directly(certificate: x509.Certificate, roots_pem: bytes) -> bool:
    return any(_issued(root, certificate) for root in parse_certificates(roots_pem))


def is_issued_by_first_root(chain_pem: bytes, roots_pem: bytes) -> bool:
    """Whether the first of the roots issued the certificate."""
    return _issued(parse_certificates(roots_pem)[0], parse_certificates(chain_pem)[0])


def issuing_root_digest(chain_pem: bytes, roots_pem: bytes) -> str:
    """Digest of the root that issued the certificate itself; empty if none of them did."""
    certificate = parse_certificates(chain_pem)[0]
    found = (root for root in parse_certificates(roots_pem) if _issued(root, certificate))
    return next((root_digest(root.public_bytes(Encoding.DER)) for root in found), "")


def digest_of(root_pem: bytes) -> str:
    """The digest that join tokens carry, of the first root. ValueError for what is no certificate."""
    return digests_of(root_pem)[0]


def pinned_root(answer_pem: bytes, digest: str) -> bytes:
    """The root that a token pins, encoded anew from the one certificate in a stranger's answer.

    A TLS library trusts every certificate of what it is given, so nothing of the answer itself is returned.
    ValueError, which says what was there instead, for any answer but that root alone.
    """
    try:
        roots = parse_certificates(answer_pem)
    except ValueError:
        raise ValueError("no certificate") from None
    if len(roots) != 1:
        raise ValueError(f"{len(roots)} certificates instead of one")
    root_der = roots[0].public_bytes(Encoding.DER)
    if (answered := root_digest(root_der)) != digest:
        raise ValueError(answered)
    return roots[0].public_bytes(Encoding.PEM)


def digests_of(roots_pem: bytes) -> list[str]:
    """The digests of all roots, in their order."""
    return [root_digest(root.public_bytes(Encoding.DER)) for root in parse_certificates(roots_pem)]


def expires_at(chain_pem: bytes) -> datetime:
    """The end of the chain's first certificate."""
    return parse_certificates(chain_pem)[0].not_valid_after_utc


def renew_at(chain_pem: bytes, point: float) -> datetime:
    """When to renew, `point` (0 to 1) of the way through the part of its life that is allowed for it.

    Its life begins when it was issued; that it is valid earlier is for hosts whose clocks are behind.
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
    except (InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError):
        return False
    return True
