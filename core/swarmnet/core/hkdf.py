"""HKDF-SHA256 (RFC 5869) without salt, used for all key derivation."""

from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

_BLOCK_BYTES: Final = 32


def hkdf(secret: bytes, info: bytes, length: int) -> bytes:
    """Derive `length` bytes from the secret, for the purpose that `info` names.

    The library leaves its last output block on the stack, where a memory dump would reveal it. One extra,
    unused block is derived to overwrite it.
    """
    blocks = -(-length // _BLOCK_BYTES) + 1
    return HKDF(SHA256(), blocks * _BLOCK_BYTES, salt=None, info=info).derive(secret)[:length]
