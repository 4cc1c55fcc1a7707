"""A worker's proof that its hello comes from the boot of the host that registered last.

The signing key is never on a disk, so a copy of the worker's certificate cannot make the proof. The signature
covers the key offer: whoever replays a hello gets secrets that are sealed for somebody else.
"""

from __future__ import annotations

from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher

_LABEL: Final = b"swarmnet/1 session"


def proof_message(key_offer: bytes) -> bytes:
    """Return the bytes that a worker signs for `Hello.proof`."""
    return _LABEL + key_offer


def is_signed_by(hello: dispatcher.Hello, signing_key: bytes) -> bool:
    """Report whether the hello has a key offer, signed with that Ed25519 key."""
    if not hello.key_offer or not hello.proof:
        return False
    try:
        Ed25519PublicKey.from_public_bytes(signing_key).verify(hello.proof, proof_message(hello.key_offer))
    except (InvalidSignature, ValueError):
        return False
    return True
