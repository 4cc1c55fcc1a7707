"""Signatures that prove a worker's hello or renewal comes from the same host boot that registered last.

The signing key is never on disk, so a copy of the worker's certificate cannot produce them. A signature
covers the hello's key offer or the renewal's signing request, so a replay gets a response for a key that the
attacker does not have.
"""

from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher

_SESSION: Final = b"swarmnet/1 session"
_RENEWAL: Final = b"swarmnet/1 renewal"


def proof_message(key_offer: bytes) -> bytes:
    """Return the bytes that a worker signs for `Hello.proof`."""
    return _SESSION + key_offer


def renewal_message(csr_pem: str) -> bytes:
    """Return the bytes that a worker signs for `RenewCertificateRequest.proof`."""
    return _RENEWAL + csr_pem.encode()


def is_signed_by(hello: dispatcher.Hello, signing_key: bytes) -> bool:
    """Report whether the hello has a key offer, signed with that Ed25519 key."""
    return bool(hello.key_offer) and _verifies(signing_key, hello.proof, proof_message(hello.key_offer))


def is_renewal_signed_by(request: ca_pb2.RenewCertificateRequest, signing_key: bytes) -> bool:
    return _verifies(signing_key, request.proof, renewal_message(request.csr_pem))


def _verifies(signing_key: bytes, signature: bytes, message: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(signing_key).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True
