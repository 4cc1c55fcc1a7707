"""Choice of the gossip cipher for each peer, in one of two forms.

  paired    AES-256-GCM-SIV, keyed by the epoch's secret and a secret that only the two nodes share
            (core/network/keys/pair_key.py). If a nonce repeats because a machine was resumed twice from
            one memory image, an observer learns only whether two messages are equal.
  common    AES-256-GCM, keyed by the epoch's secret alone, which all members have.

The epochs of the scope "gossip" record which nodes are paired, for all scopes. Nodes that run a release
without pair keys are not. The common form is refused once no live epoch needs it.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias

from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESGCMSIV

from swarmnet.core.network.gossip.limits import MAX_DIRECT_PEERS, MAX_MEMBERS
from swarmnet.core.network.gossip.wire_ids import handle
from swarmnet.core.network.keys.derivation import EpochSecret, gossip_key, gossip_pair_key
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey

Cipher: TypeAlias = AESGCM | AESGCMSIV
Derive: TypeAlias = Callable[[EpochSecret, str], AESGCM]
COMMON: Final = 1
PAIRED: Final = 2
"""The message forms, stored in the high four bits of a header's first byte."""
_MAX_NAMES: Final = 2 * MAX_MEMBERS


def gossip_cipher(secret: EpochSecret, sender: str) -> AESGCM:
    return AESGCM(gossip_key(secret, sender).reveal())


class Unpaired(Exception):
    """Two nodes cannot gossip: a node's X25519 key is missing or invalid, and the shared key is refused."""


class Pairing:
    """Derives the ciphers between node `me` and its peers. A 0.1.0 worker has no pair key and is never
    paired.
    """

    def __init__(self, me: str, derive: Derive, pair_key: PairKey | None) -> None:
        self._me = me
        self._derive = derive
        self._pair_key = pair_key
        self._live: tuple[EpochSecret, ...] = ()
        self._current: EpochSecret | None = None
        self._suspended = False
        """True while "gossip" has no current epoch. Pairing is then unknown, so the common form is refused.
        """
        self._names: dict[bytes, str] = {}
        self._public_keys: dict[str, bytes] = {}
        self._new_keys: deque[bytes] = deque(maxlen=MAX_DIRECT_PEERS)

    # Epochs

    def set_epochs(self, epochs: Epochs) -> bool:
        """Set the cluster-wide gossip key epochs, which say which nodes use pairwise keys.

        Return True if `outbound` or `inbound` may now choose another form for a peer, or refuse one.
        """
        before = self._pairings()
        self._live = tuple(each.secret for each in epochs.live)
        self._current = epochs.current.secret if epochs.current else None
        self._suspended = self._pair_key is not None and self._current is None
        return self._pairings() != before

    def _pairings(self) -> object:
        """Return everything about the epochs that decides which forms are sent and accepted."""
        current = self._current and (self._current.derivation, self._current.unpaired)
        return self._suspended, current, {(each.derivation, each.unpaired) for each in self._live}

    @property
    def has_paired_epoch(self) -> bool:
        """Report whether this node uses pairwise keys in any live key epoch, so peers need its public key."""
        return any(each.pairs(self._me) for each in self._live)

    def is_paired_with(self, node_id: str) -> bool:
        """Report whether gossip to `node_id` is encrypted with a key that only the two nodes share."""
        return (
            self._pair_key is not None
            and self._current is not None
            and self._current.pairs(self._me, node_id)
        )

    def requires_pair_keys(self, *node_ids: str) -> bool:
        """Report whether these nodes use pairwise keys in all live key epochs.

        Their gossip is then refused if it is unsigned or encrypted with the key that all members share.
        """
        return (
            self._pair_key is not None
            and bool(self._live)
            and all(each.pairs(*node_ids) for each in self._live)
        )

    # Peers' keys

    def set_peer_key(self, node_id: str, public: bytes) -> bool:
        """Record a peer and, unless empty, its X25519 public key. Return True if it replaced another key."""
        if (key := handle(node_id)) not in self._names and len(self._names) >= _MAX_NAMES:
            self._public_keys.pop(self._names.pop(next(iter(self._names))), None)
        self._names[key] = node_id
        before = self._public_keys.get(node_id, b"")
        if not public or public == before:
            return False
        self._public_keys[node_id] = public
        self._new_keys.append(public)
        return bool(before)

    def precompute_secrets(self, limit: int) -> None:
        """Compute the X25519 secrets shared with up to `limit` new peers, ahead of their first use.

        That is often a message to all peers, such as a withdrawal, and would be delayed by 40 us for each.
        """
        for _ in range(min(limit, len(self._new_keys))):
            public = self._new_keys.popleft()
            if self._pair_key is not None:
                with suppress(ValueError):  # messages for that peer are refused
                    self._pair_key.secret_with(public)

    def outbound(self, secret: EpochSecret, to: bytes) -> tuple[int, Cipher]:
        """Return the key type (PAIRED or COMMON) and cipher for gossip to the node whose id hashes to `to`.

        Raise Unpaired if the two nodes have no usable key.
        """
        node_id = self._names.get(to, "")
        if self._suspended:
            raise Unpaired(node_id)
        if not self.is_paired_with(node_id):
            return COMMON, self._derive(secret, self._me)
        return PAIRED, self._cipher(secret, self._me, node_id, self._public_keys.get(node_id, b""))

    def inbound(self, form: int, secret: EpochSecret, sender: str, public: bytes = b"") -> Cipher:
        """Return the cipher for gossip from `sender` with key type `form` (PAIRED or COMMON).

        `public`, if given, replaces the sender's recorded X25519 key. Raise Unpaired if no key is usable.
        """
        if form == PAIRED:
            return self._cipher(secret, sender, self._me, public or self._public_keys.get(sender, b""))
        if self._suspended or self.requires_pair_keys(self._me, sender):
            raise Unpaired(sender)
        return self._derive(secret, sender)

    def _cipher(self, secret: EpochSecret, sender: str, receiver: str, public: bytes) -> Cipher:
        if self._pair_key is None or not public:
            raise Unpaired(sender)
        try:
            shared = self._pair_key.secret_with(public)
        except ValueError:
            raise Unpaired(sender) from None
        return AESGCMSIV(gossip_pair_key(secret, sender, receiver, shared).reveal())
