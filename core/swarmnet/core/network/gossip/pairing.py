"""The ciphers of gossip: which two members have one that nobody else has, and when nothing else counts.

    paired    the key is made of the epoch's secret and of what only the two share
    (core/network/keys/pair_key.py).
              AES-256-GCM-SIV: if a nonce comes twice, because a machine was resumed twice from one image of
              its memory, it shows whether two messages are the same, and nothing else
    common    the key is made of the epoch's secret alone, which all members have. AES-256-GCM

The epochs of the scope "gossip" say for all scopes who is paired, as the managers have noted it: nodes of a
release that knows no pairs are not. What came in the common form is refused as soon as no live epoch asks for
it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESGCMSIV

from swarmnet.core.network.gossip.limits import MAX_MEMBERS
from swarmnet.core.network.gossip.wire_ids import handle
from swarmnet.core.network.keys.derivation import EpochSecret, gossip_key, gossip_pair_key
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey

Cipher: TypeAlias = AESGCM | AESGCMSIV
Derive: TypeAlias = Callable[[EpochSecret, str], AESGCM]
COMMON: Final = 1
PAIRED: Final = 2
"""Versions of a message's header."""
_NAMES_KEPT: Final = 2 * MAX_MEMBERS


def gossip_cipher(secret: EpochSecret, sender: str) -> AESGCM:
    return AESGCM(gossip_key(secret, sender).reveal())


class Unpaired(Exception):
    """There is no cipher for these two: one of them has no key that anybody vouches for, or has to use it."""


class Pairing:
    """The ciphers of the node `me`. A 0.1.0 worker has no pair key, and no node is paired with it."""

    def __init__(self, me: str, derive: Derive, pair_key: PairKey | None) -> None:
        self._me = me
        self._derive = derive
        self._pair_key = pair_key
        self._live: tuple[EpochSecret, ...] = ()
        self._current: EpochSecret | None = None
        self._suspended = False
        """No epoch of "gossip" is current, so it is unknown who is paired: the common form is refused."""
        self._names: dict[bytes, str] = {}
        self._publics: dict[str, bytes] = {}

    # -- the managers' word --------------------------------------------------------------------------------

    def set_epochs(self, epochs: Epochs) -> None:
        """Takes the epochs of the scope "gossip"."""
        self._live = tuple(each.secret for each in epochs.live)
        self._current = epochs.current.secret if epochs.current else None
        self._suspended = self._pair_key is not None and self._current is None

    @property
    def expected(self) -> bool:
        """Whether some live epoch has pairs: then all have to know what this node's keys are."""
        return any(each.pairs(self._me) for each in self._live)

    def with_(self, node_id: str) -> bool:
        """Whether this node speaks to that one by their own key."""
        return (
            self._pair_key is not None
            and self._current is not None
            and self._current.pairs(self._me, node_id)
        )

    def only(self, *node_ids: str) -> bool:
        """Whether nothing counts from these but what was made with their own keys."""
        return (
            self._pair_key is not None
            and bool(self._live)
            and all(each.pairs(*node_ids) for each in self._live)
        )

    # -- who has which key ---------------------------------------------------------------------------------

    def meet(self, node_id: str, public: bytes) -> bool:
        """`public`: its pair key, by the managers' word; empty: nothing new. True if it had another one."""
        if (key := handle(node_id)) not in self._names and len(self._names) >= _NAMES_KEPT:
            self._publics.pop(self._names.pop(next(iter(self._names))), None)
        self._names[key] = node_id
        before = self._publics.get(node_id, b"")
        if not public or public == before:
            return False
        self._publics[node_id] = public
        return bool(before)

    def outbound(self, secret: EpochSecret, to: bytes) -> tuple[int, Cipher]:
        """The form, and the cipher, for the node with that handle. Unpaired if there is none."""
        node_id = self._names.get(to, "")
        if self._suspended:
            raise Unpaired(node_id)
        if not self.with_(node_id):
            return COMMON, self._derive(secret, self._me)
        return PAIRED, self._cipher(secret, self._me, node_id, self._publics.get(node_id, b""))

    def inbound(self, form: int, secret: EpochSecret, sender: str, public: bytes = b"") -> Cipher:
        """`public`: the key by which it speaks, if that is not known yet. Unpaired if it may not, or
        cannot."""
        if form == PAIRED:
            return self._cipher(secret, sender, self._me, public or self._publics.get(sender, b""))
        if self._suspended or self.only(self._me, sender):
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
