"""A worker's X25519 keys (RFC 7748), and the secret that one of them shares with each peer.

The boot key lasts until the host reboots, and protects gossip. ESP uses a key for each network and epoch
(epoch_pair_keys.py), and the boot key only until the swarm is upgraded.

The private half never leaves the worker. The managers have the public one from the worker itself, over a
stream that its certificate opened, and pass it on to the nodes that it shares networks with.

An Ed25519 key is made of the same private bytes: with it the worker signs what others pass on of it.
"""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from swarmnet.core.hkdf import hkdf
from swarmnet.core.secret import SecretBytes

PAIR_KEY_BYTES: Final = 32
"""The size of either half."""
_SECRETS_KEPT: Final = 1 << 14
"""How many peers' secrets are kept. Each is made once for a key."""
_LABEL_SIGNING: Final = b"swarmnet/1 signing"
_ANY: Final = X25519PrivateKey.from_private_bytes(bytes(range(32)))


class PairKey:
    """This node's pair of keys. ValueError unless `private` has 32 bytes."""

    def __init__(self, private: SecretBytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(private.reveal())
        self.public = self._private.public_key().public_bytes_raw()
        self._signing = Ed25519PrivateKey.from_private_bytes(hkdf(private.reveal(), _LABEL_SIGNING, 32))
        self.signing_key = self._signing.public_key().public_bytes_raw()
        self._secrets: dict[bytes, SecretBytes] = {}

    def secret_with(self, public: bytes) -> SecretBytes:
        """The secret that only this node and the owner of this public key can compute. ValueError as in
        `check_public`."""
        if (shared := self._secrets.get(public)) is None:
            shared = SecretBytes(self._private.exchange(X25519PublicKey.from_public_bytes(public)))
            if len(self._secrets) >= _SECRETS_KEPT:
                self._secrets.clear()
            self._secrets[public] = shared
        return shared

    def sign(self, message: bytes) -> bytes:
        """An Ed25519 signature of 64 bytes."""
        return self._signing.sign(message)


def check_public(public: bytes) -> None:
    """ValueError for a public key that no secret can be made with: for some points everybody knows the
    result."""
    _ANY.exchange(X25519PublicKey.from_public_bytes(public))


def check_signing_key(public: bytes) -> None:
    """ValueError for what is no Ed25519 public key."""
    Ed25519PublicKey.from_public_bytes(public)
