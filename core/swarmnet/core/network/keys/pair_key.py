"""A worker's X25519 keys (RFC 7748), from which it derives a shared secret with each peer.

The boot key lasts until the host reboots, and protects gossip. ESP uses a key for each network and epoch
(epoch_pair_keys.py), and the boot key only while a node has none in an epoch.

The private key never leaves the worker. The worker sends the public key over its authenticated stream, and
the managers forward it to the nodes that share a network with it.

An Ed25519 key is derived from the same private bytes. It signs the worker's gossip data, which others relay.
"""

from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from swarmnet.core.hkdf import hkdf
from swarmnet.core.secret import SecretBytes

PAIR_KEY_BYTES: Final = 32
"""The size of a private or public key."""
_SECRETS_KEPT: Final = 1 << 14
"""The number of shared secrets that a PairKey caches."""
_LABEL_SIGNING: Final = b"swarmnet/1 signing"
_ANY: Final = X25519PrivateKey.from_private_bytes(bytes(range(32)))


class PairKey:
    """A node's X25519 key pair and derived Ed25519 signing key. `private` must have 32 bytes."""

    def __init__(self, private: SecretBytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(private.reveal())
        self.public = self._private.public_key().public_bytes_raw()
        self._signing = Ed25519PrivateKey.from_private_bytes(hkdf(private.reveal(), _LABEL_SIGNING, 32))
        self.signing_key = self._signing.public_key().public_bytes_raw()
        self._secrets: dict[bytes, SecretBytes] = {}

    def secret_with(self, public: bytes) -> SecretBytes:
        """Return the X25519 shared secret with the owner of this public key. Raise ValueError for an invalid
        key.
        """
        if (shared := self._secrets.get(public)) is None:
            shared = SecretBytes(self._private.exchange(X25519PublicKey.from_public_bytes(public)))
            if len(self._secrets) >= _SECRETS_KEPT:
                self._secrets.clear()
            self._secrets[public] = shared
        return shared

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature of the message."""
        return self._signing.sign(message)


def check_public(public: bytes) -> None:
    """Raise ValueError for an X25519 public key that is malformed or of low order, which gives a known
    secret.
    """
    _ANY.exchange(X25519PublicKey.from_public_bytes(public))


def check_signing_key(public: bytes) -> None:
    """Raise ValueError unless `public` is an Ed25519 public key."""
    Ed25519PublicKey.from_public_bytes(public)
