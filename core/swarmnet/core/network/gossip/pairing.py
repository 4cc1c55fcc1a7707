"""The gossip cipher for each peer: AES-256-GCM-SIV, keyed by the epoch's secret and a secret that only the
two nodes share (core/network/keys/pair_key.py).

If a nonce repeats because a machine was resumed twice from one memory image, an observer learns only whether
two messages are equal.
"""

from collections import deque
from contextlib import suppress
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

from swarmnet.core.network.gossip.limits import MAX_DIRECT_PEERS, MAX_MEMBERS
from swarmnet.core.network.gossip.wire_ids import handle
from swarmnet.core.network.keys.derivation import EpochSecret, gossip_pair_key
from swarmnet.core.network.keys.pair_key import PairKey

_MAX_NAMES: Final = 2 * MAX_MEMBERS


class NoPairKey(Exception):
    """The peer's X25519 public key is unknown or invalid."""


class Pairing:
    """Derives the ciphers between node `me` and its peers."""

    def __init__(self, me: str, pair_key: PairKey) -> None:
        self._me = me
        self._pair_key = pair_key
        self._names: dict[bytes, str] = {}
        self._public_keys: dict[str, bytes] = {}
        self._new_keys: deque[bytes] = deque(maxlen=MAX_DIRECT_PEERS)

    def set_peer_key(self, node_id: str, public: bytes) -> bool:
        """Record a peer's X25519 public key, unless it is empty. Return True if it replaced another key."""
        before = self._public_keys.get(node_id, b"")
        if not public or public == before:
            return False
        if (key := handle(node_id)) not in self._names and len(self._names) >= _MAX_NAMES:
            self._public_keys.pop(self._names.pop(next(iter(self._names))), None)
        self._names[key] = node_id
        self._public_keys[node_id] = public
        self._new_keys.append(public)
        return bool(before)

    def precompute_secrets(self, limit: int) -> None:
        """Compute the X25519 secrets shared with up to `limit` new peers, ahead of their first use.

        That is often a message to all peers, such as a withdrawal, and would be delayed by 40 us for each.
        """
        for _ in range(min(limit, len(self._new_keys))):
            with suppress(ValueError):  # messages for that peer are refused
                self._pair_key.secret_with(self._new_keys.popleft())

    def outbound(self, secret: EpochSecret, to: bytes) -> AESGCMSIV:
        """Return the cipher for gossip to the node whose id hashes to `to`, or raise NoPairKey."""
        node_id = self._names.get(to, "")
        return self._cipher(secret, self._me, node_id, self._public_keys.get(node_id, b""))

    def inbound(self, secret: EpochSecret, sender: str, public: bytes = b"") -> AESGCMSIV:
        """Return the cipher for gossip from `sender`, or raise NoPairKey.

        `public`, if given, is used instead of the sender's recorded X25519 key.
        """
        return self._cipher(secret, sender, self._me, public or self._public_keys.get(sender, b""))

    def _cipher(self, secret: EpochSecret, sender: str, receiver: str, public: bytes) -> AESGCMSIV:
        try:
            shared = self._pair_key.secret_with(public)
        except ValueError:
            raise NoPairKey from None
        return AESGCMSIV(gossip_pair_key(secret, sender, receiver, shared).reveal())
