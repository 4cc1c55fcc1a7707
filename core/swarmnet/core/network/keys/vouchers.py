"""Vouchers: a worker's public keys, signed by the managers so that other workers can verify them offline.

    keys      X25519 public key . Ed25519 public key (pair_key.py)      64 bytes
    signed    label . length of the node's id (u16) . the id . keys
    voucher   keys . Ed25519 signature by the key that signs endpoints   128 bytes

Vouchers are not stored. The signature is deterministic, so the managers compute it when needed.
"""

import struct
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from swarmnet.core.network.endpoints import Claim
from swarmnet.core.secret import SecretBytes

VOUCHER_BYTES: Final = 128
KEY_BYTES: Final = 32
"""The size of each of the two keys."""
_LABEL: Final = b"swarmnet/1 voucher"


def vouch(private: SecretBytes, node_id: str, pair_key: bytes, signing_key: bytes) -> bytes:
    """Sign a node's public keys and return the voucher. Raise ValueError unless both keys have 32 bytes."""
    if len(pair_key) != KEY_BYTES or len(signing_key) != KEY_BYTES:
        raise ValueError("a worker's pair key and signing key must have 32 bytes each")
    keys = pair_key + signing_key
    return keys + Ed25519PrivateKey.from_private_bytes(private.reveal()).sign(_signed(node_id, keys))


def claim(node_id: str, voucher: bytes) -> Claim:
    """Return the signed message and signature that prove that the voucher's keys belong to the node."""
    return Claim(_signed(node_id, voucher[: 2 * KEY_BYTES]), voucher[2 * KEY_BYTES :])


def pair_key(voucher: bytes) -> bytes:
    return voucher[:KEY_BYTES]


def signing_key(voucher: bytes) -> bytes:
    return voucher[KEY_BYTES : 2 * KEY_BYTES]


def _signed(node_id: str, keys: bytes) -> bytes:
    name = node_id.encode()
    return _LABEL + struct.pack("!H", len(name)) + name + keys
