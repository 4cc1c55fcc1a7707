"""Authenticated encryption (sealing) of gossip messages. gossip.proto describes the layout.

  key      known only to sender and receiver (pairing.py)
  nonce    the sender's boot id (32 random bits, new at each start) and a 64-bit counter; unique per key
  binding  the receiver and its boot id, or the receiver's fresh challenge; authenticated but not sent
  epochs   any live epoch may open a message; only the current one seals

A message is accepted only if it has a known scope and epoch, comes from another member with its known boot
id, is bound to this node's boot id, is authentic, and passes the replay window. Rejection changes nothing and
costs at most one decryption. A replay therefore always fails: at the original receiver because of the window,
at another or a restarted receiver because of the binding, and after the sender's restart because of its boot
id.
"""

import struct
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

from swarmnet.core.network.gossip.channels import Channel, Channels
from swarmnet.core.network.gossip.limits import MAX_CHANNELS, MAX_ID_BYTES
from swarmnet.core.network.gossip.pairing import NoPairKey, Pairing
from swarmnet.core.network.gossip.wire_ids import (
    HANDLE_BYTES,
    Malformed,
    handle,
    pack_id,
    scope_tag,
    unpack_id,
)
from swarmnet.core.network.keys import vouchers
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey

CHALLENGE_BYTES: Final = 16
HEADER_BYTES: Final = 28
OVERHEAD_BYTES: Final = HEADER_BYTES + 16
"""The bytes that sealing adds to a body: the header and the authentication tag."""
_NONCE: Final = struct.Struct("!IQ")
"""The nonce layout: boot id, counter."""


class Kind(Enum):
    """The message type, which is the first byte."""

    DATAGRAM = 0x21
    SYNC_REQUEST = 0x22
    SYNC_REPLY = 0x23


_DATAGRAM: Final = Kind.DATAGRAM.value


class Refusal(Enum):
    """The reason for dropping a message. The value is the name of its counter."""

    MALFORMED = "dropped_malformed"
    UNKNOWN_SCOPE = "dropped_unknown_scope"
    UNKNOWN_EPOCH = "dropped_unknown_epoch"
    UNKNOWN_SENDER = "dropped_stranger"
    ANOTHER_BOOT = "dropped_another_boot"
    REFLECTED = "dropped_reflected"
    FORGED = "dropped_forged"
    REPLAYED = "dropped_replayed"
    UNVOUCHED = "dropped_unvouched"
    """The message needs a pair key that the managers have signed, and there is none."""


class Refused(Exception):
    """A message could not be opened or sealed, for the reason `why`. No state was changed."""

    def __init__(self, why: Refusal) -> None:
        super().__init__(why.value)
        self.why = why


class Opened:
    """A decrypted and authenticated gossip message. `to` identifies its sender, for sealing a reply."""

    __slots__ = ("body", "scope", "sender", "to")

    def __init__(self, scope: str, sender: str, body: bytes, to: bytes) -> None:
        self.scope = scope
        self.sender = sender
        self.body = body
        self.to = to


def receiver(node_id: str, boot: int) -> bytes:
    """Return the AEAD associated data that binds a gossip message to its receiver and that node's boot id."""
    return handle(node_id) + boot.to_bytes(4, "big")


class Sealer:
    """Encrypts and decrypts one node's gossip messages in all scopes.

    `boot` is a random 32-bit id, new at each start; reusing one could repeat nonces. `vouched` verifies a
    voucher, which is a node's public keys signed by the managers. The attribute `voucher` is this node's own.
    """

    def __init__(
        self, node_id: str, boot: int, *, pair_key: PairKey, vouched: Callable[[str, bytes], bool]
    ) -> None:
        self._node_id = node_id
        self._handle = handle(node_id)
        self._me = receiver(node_id, boot)
        self._boot = boot
        self._counter = 0
        self.pairing = Pairing(node_id, pair_key)
        self.voucher = b""
        self._vouched = vouched
        self._scopes: dict[bytes, Epochs] = {}
        self._outbound_ciphers: dict[str, dict[bytes, tuple[bytes, AESGCMSIV]]] = {}
        """The cached header prefix and cipher, by scope and receiver."""
        self._channels = Channels()
        self.key_reused = False
        """True if a key holder impersonated a peer and advanced its replay window. Call `rebind` to recover.
        """

    # Keys and members

    def set_epochs(self, epochs: Epochs) -> None:
        """Replace the gossip keys of one key scope with those in `epochs`.

        Cached ciphers are kept if they would be derived again, so a rotation derives each one only once.
        """
        scope, tag = epochs.scope, scope_tag(epochs.scope)
        before = self._scopes.get(tag) or Epochs(scope, ())
        self._scopes[tag] = epochs
        if (current := epochs.current) is None:
            self._outbound_ciphers.pop(scope, None)
        elif before.current is None or before.current.secret != current.secret:
            self._outbound_ciphers[scope] = {}
        self._channels.drop_ciphers(tag, _unchanged_epochs(before, epochs))

    def forget(self, scope: str) -> None:
        tag = scope_tag(scope)
        self._scopes.pop(tag, None)
        self._outbound_ciphers.pop(scope, None)
        self._channels.drop_scope(tag)

    def epochs(self, scope: str) -> Epochs | None:
        return self._scopes.get(scope_tag(scope))

    def installed(self, scope: str) -> tuple[tuple[int, ...], int]:
        """Return the scope's epochs that are accepted, and the epoch used for sealing, or 0 if none is."""
        epochs = self.epochs(scope)
        if epochs is None:
            return (), 0
        return epochs.numbers(), epochs.current.number if epochs.current else 0

    def can_seal(self, scope: str) -> bool:
        return scope in self._outbound_ciphers

    def add_member(self, node_id: str, boot: int, pair_key: bytes) -> None:
        """Accept datagrams from the member with this boot id only, and record its pair key."""
        self.set_peer_key(node_id, pair_key)
        self._channels.add_member(node_id, boot)

    def set_peer_key(self, node_id: str, pair_key: bytes) -> None:
        """Record a node's public pair key, which the managers have vouched for."""
        if self.pairing.set_peer_key(node_id, pair_key):
            for ciphers in self._outbound_ciphers.values():
                ciphers.clear()
            self._channels.drop_ciphers()

    def remove_member(self, node_id: str) -> None:
        """Reject the member's datagrams until it is added again."""
        self._channels.remove_member(node_id)

    def rebind(self, boot: int) -> None:
        """Give this node a new boot id and reset the replay windows. Messages sealed for the old id fail."""
        self._boot = boot
        self._me = receiver(self._node_id, boot)
        self._channels.forget_windows()
        self.key_reused = False

    # Datagrams

    def seal(self, scope: str, body: bytes, to: bytes) -> bytes:
        """Encrypt a datagram for the receiver `to`.

        Raise KeyError if the scope has no current epoch, and Refused if there is no cipher for the receiver.
        """
        head, cipher = self._outbound_ciphers[scope].get(to) or self._outbound(scope, to)
        self._counter += 1
        nonce = _NONCE.pack(self._boot, self._counter)
        header = head + nonce
        return header + cipher.encrypt(nonce, body, header + to)

    def seal_for_all(self, scope: str, body: bytes, receivers: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return a datagram for each of the distinct receivers, except those for which there is no cipher.

        The receivers have different keys, so they share one counter value. Otherwise a few updates to a
        large network would push a message that is still in flight out of its receiver's replay window.
        """
        ciphers, sealed = self._outbound_ciphers[scope], {}
        self._counter += 1
        nonce = _NONCE.pack(self._boot, self._counter)
        for to in receivers:
            try:
                head, cipher = ciphers.get(to) or self._outbound(scope, to)
            except Refused:
                continue
            header = head + nonce
            sealed[to] = header + cipher.encrypt(nonce, body, header + to)
        return sealed

    def open(self, message: bytes) -> Opened:
        """Decrypt a datagram. Raise Refused unless it is authentic and not a replay."""
        if len(message) < OVERHEAD_BYTES or message[0] != _DATAGRAM:
            raise Refused(Refusal.MALFORMED)
        channel = self._channels.get(message[2:16]) or self._channel(message)
        cipher = channel.ciphers.get(message[:2]) or self._cipher(channel, message[:2])
        sender, nonce = channel.sender, message[16:28]
        boot, counter = _NONCE.unpack(nonce)
        if boot != sender.boot:
            raise Refused(Refusal.ANOTHER_BOOT)
        if not sender.window.is_fresh(counter):
            raise Refused(Refusal.REPLAYED)
        try:
            body = cipher.decrypt(nonce, message[28:], message[:28] + self._me)
        except InvalidTag as error:
            raise Refused(Refusal.FORGED) from error
        sender.window.accept(counter)
        return Opened(channel.scope, sender.node_id, body, sender.binding)

    # Syncs over TCP

    def seal_request(self, scope: str, body: bytes, to_id: str, challenge: bytes) -> bytes:
        packed, to = pack_id(self._node_id), handle(to_id)
        header, sealed = self._seal_stream(scope, Kind.SYNC_REQUEST, body, to, to + challenge)
        return bytes([len(packed)]) + packed + header + sealed

    def open_request(self, message: bytes, challenge: bytes) -> Opened:
        """Decrypt a sync request from any vouched holder of the key, even an unknown member.

        The fresh `challenge` rules out a replay. Raise Refused if the request is not authentic.
        """
        end = 1 + message[0] if message else 0
        if not 1 < end <= MAX_ID_BYTES + 1 or len(message) < end + OVERHEAD_BYTES:
            raise Refused(Refusal.MALFORMED)
        try:
            sender = unpack_id(message[1:end])
        except Malformed as error:
            raise Refused(Refusal.MALFORMED) from error
        return self._open_stream(message[end:], Kind.SYNC_REQUEST, sender, self._handle + challenge)

    def seal_reply(self, scope: str, body: bytes, to: bytes, challenge: bytes) -> bytes:
        header, sealed = self._seal_stream(scope, Kind.SYNC_REPLY, body, to[:HANDLE_BYTES], to + challenge)
        return header + sealed

    def open_reply(self, message: bytes, sender: str, challenge: bytes) -> Opened:
        """Decrypt `sender`'s reply to the sync request that was sealed for `challenge`, or raise Refused."""
        if len(message) < OVERHEAD_BYTES:
            raise Refused(Refusal.MALFORMED)
        return self._open_stream(message, Kind.SYNC_REPLY, sender, self._me + challenge)

    def _seal_stream(
        self, scope: str, kind: Kind, body: bytes, to: bytes, binding: bytes
    ) -> tuple[bytes, bytes]:
        """Return the header and ciphertext of a TCP sync message.

        The header of a request also has this node's signed public keys (`voucher`).
        """
        head, cipher = self._outbound_ciphers[scope].get(to) or self._outbound(scope, to)
        self._counter += 1
        nonce = _NONCE.pack(self._boot, self._counter)
        header = bytes([kind.value]) + head[1:] + nonce
        if kind is Kind.SYNC_REQUEST:
            if not self.voucher:
                raise Refused(Refusal.UNVOUCHED)
            header += self.voucher
        return header, cipher.encrypt(nonce, body, header + binding)

    def _open_stream(self, message: bytes, kind: Kind, sender: str, binding: bytes) -> Opened:
        if message[0] != kind.value or message[8:16] != handle(sender):
            raise Refused(Refusal.MALFORMED)
        if message[8:16] == self._handle:
            raise Refused(Refusal.REFLECTED)
        epochs, start, public = self._epochs(message), HEADER_BYTES, b""
        if kind is Kind.SYNC_REQUEST:
            start += vouchers.VOUCHER_BYTES
            voucher = message[HEADER_BYTES:start]
            if not self._vouched(sender, voucher):
                raise Refused(Refusal.UNVOUCHED)
            public = vouchers.pair_key(voucher)
        try:
            cipher = self.pairing.inbound(_secret(epochs, message[1]), sender, public)
            body = cipher.decrypt(message[16:HEADER_BYTES], message[start:], message[:start] + binding)
        except NoPairKey:
            raise Refused(Refusal.UNVOUCHED) from None
        except InvalidTag as error:
            raise Refused(Refusal.FORGED) from error
        self.set_peer_key(sender, public)
        boot, counter = _NONCE.unpack(message[16:HEADER_BYTES])
        self.key_reused = self.key_reused or self._channels.is_key_reused(sender, boot, counter)
        return Opened(epochs.scope, sender, body, handle(sender) + message[16:20])

    # Lazily created state

    def _epochs(self, message: bytes) -> Epochs:
        epochs = self._scopes.get(message[2:8])
        if epochs is None:
            raise Refused(Refusal.UNKNOWN_SCOPE)
        return epochs

    def _channel(self, message: bytes) -> Channel:
        """Create the receive state for a sender's first gossip datagram in a key scope, or raise Refused."""
        epochs = self._epochs(message)
        if message[8:16] == self._handle:
            raise Refused(Refusal.REFLECTED)
        channel = self._channels.make(message[2:16], epochs.scope)
        if channel is None:
            raise Refused(Refusal.UNKNOWN_SENDER)
        return channel

    def _cipher(self, channel: Channel, start: bytes) -> AESGCMSIV:
        """Derive and cache the cipher for datagrams whose first two bytes are `start`, or raise Refused."""
        secret = _secret(self._scopes[scope_tag(channel.scope)], start[1])
        try:
            cipher = self.pairing.inbound(secret, channel.sender.node_id)
        except NoPairKey:
            raise Refused(Refusal.UNVOUCHED) from None
        channel.ciphers[start] = cipher
        return cipher

    def _outbound(self, scope: str, to: bytes) -> tuple[bytes, AESGCMSIV]:
        tag, ciphers = scope_tag(scope), self._outbound_ciphers[scope]
        current = self._scopes[tag].current
        assert current is not None, "only a scope with a current epoch has outbound ciphers"
        try:
            cipher = self.pairing.outbound(current.secret, to[:HANDLE_BYTES])
        except NoPairKey:
            raise Refused(Refusal.UNVOUCHED) from None
        if len(ciphers) >= MAX_CHANNELS:
            ciphers.clear()
        head = bytes([_DATAGRAM, current.number & 0xFF]) + tag + self._handle
        ciphers[to] = head, cipher
        return head, cipher


def _unchanged_epochs(before: Epochs, after: Epochs) -> set[int]:
    """Return the values of a header's epoch byte that select the same secret before and after a change."""
    held, live = ({each.number & 0xFF for each in epochs.live} for epochs in (before, after))
    return {epoch for epoch in held & live if _secret(before, epoch) == _secret(after, epoch)}


def _secret(epochs: Epochs, epoch: int) -> EpochSecret:
    for live in epochs.live:
        if live.number & 0xFF == epoch:
            return live.secret
    raise Refused(Refusal.UNKNOWN_EPOCH)
