"""Issuers, pinned roots and validity periods of certificates."""

import ssl
from datetime import UTC, datetime, timedelta
from hashlib import sha256

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from swarmnet.core.identity import certificates
from swarmnet.core.identity.listed_keys import credential_in
from swarmnet.core.identity.tokens import root_digest

START, HOUR = datetime(2030, 1, 1, tzinfo=UTC), timedelta(hours=1)
NAME = x509.Name.from_rfc4514_string("CN=same")


def key(name):
    return Ed25519PrivateKey.from_private_bytes(name.encode().ljust(32))


def issue(subject, issuer, hours=1000):
    """Return a certificate issued at START and backdated by an hour. Only keys tell the issuers apart."""
    builder = x509.CertificateBuilder(
        NAME, NAME, key(subject).public_key(), 1, START - HOUR, START + hours * HOUR
    )
    return builder.sign(key(issuer), None).public_bytes(Encoding.PEM)


def digest(pem):
    return root_digest(ssl.PEM_cert_to_DER_cert(pem.decode()))


OLD, NEW, CROSS = issue("old", "old"), issue("new", "new"), issue("new", "old")
NODE, STRANGER = issue("node", "new", hours=10), issue("node", "stranger")


def test_chain_is_anchored_only_by_unbroken_signatures():
    assert certificates.is_anchored(NODE, OLD + NEW)
    assert certificates.is_anchored(NODE + CROSS, OLD)
    assert certificates.is_anchored(NODE + CROSS, NEW)
    assert not certificates.is_anchored(NODE, OLD)
    assert not certificates.is_anchored(STRANGER + CROSS, OLD)


def test_issuer_is_the_root_that_signed_the_first_certificate():
    assert certificates.is_issued_by_first_root(NODE + CROSS, NEW + OLD)
    assert not certificates.is_issued_by_first_root(NODE + CROSS, OLD + NEW)
    assert certificates.issuing_root_digest(NODE + CROSS, OLD + NEW) == digest(NEW)
    assert certificates.issuing_root_digest(NODE + CROSS, OLD) == ""
    assert certificates.digest_of(OLD + NEW) == digest(OLD)


def test_token_pins_exactly_one_root():
    assert certificates.pinned_root(OLD + b"trailing text", digest(OLD)) == OLD
    for response in (NEW, OLD + NEW, b"text"):
        with pytest.raises(ValueError):
            certificates.pinned_root(response, digest(OLD))


def test_unknown_x509_version_is_invalid_input():
    der = ssl.PEM_cert_to_DER_cert(OLD.decode()).replace(b"\xa0\3\2\1\2", b"\xa0\3\2\1\7")
    with pytest.raises(ValueError):
        certificates.parse_certificates(ssl.DER_cert_to_PEM_cert(der).encode())


@pytest.mark.parametrize(
    ("hours", "problem"),
    [
        (-2, "is not valid until 2029-12-31 23:00 UTC"),
        (-1, ""),
        (9, ""),
        (10, "expired at 2030-01-01 10:00 UTC"),
    ],
)
def test_certificate_is_valid_from_its_start_until_before_its_end(hours, problem):
    assert certificates.validity_problem(NODE + CROSS, START + hours * HOUR) == problem
    assert certificates.has_valid_root(NODE, START + hours * HOUR) == (not problem)


def test_renewal_is_between_half_and_four_fifths_of_the_lifetime():
    assert certificates.expires_at(NODE + CROSS) == START + 10 * HOUR
    assert [(certificates.renew_at(NODE + CROSS, each) - START) / HOUR for each in (0, 0.5, 1)] == [5, 6.5, 8]


def test_credential_has_the_key_and_the_time_of_issue():
    public = key("node").public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    assert credential_in(NODE + CROSS) == (
        sha256(public).hexdigest(),
        START.timestamp(),
        START.timestamp() + 36_000,
    )
