"""Sealing: every gossip message is encrypted, its header and its receiver authenticated. The layout stands in
gossip.proto.

    key    of sender and receiver, which no other node can derive (pairing.py); with a 0.1.0 worker, of the
           sender
    nonce  boot (32 random bits, new at each start of the sender) and counter (64 bits): none comes twice
    for    the receiver and its boot, or the challenge that the receiver has just made: never sent, but
           authenticated
    open   any epoch that is held; seal: the current one only

A message is refused, with nothing changed and after at most one decryption, unless it is of a known scope
and epoch, of another member at the boot that it is known to have, meant for this boot of this node, genuine,
and neither seen before nor too old to tell. So a recording is nothing to anybody: to its receiver because of
the window, to another or to a restarted one because it is not for them, and after its sender's restart
because of the boot.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from enum import Enum
from typing import Final

from cryptography.exceptions import InvalidTag

from swarmnet.core.network.gossip.channels import Channel, Channels
from swarmnet.core.network.gossip.limits import MAX_CHANNELS, MAX_ID_BYTES
from swarmnet.core.network.gossip.pairing import (
    COMMON,
    PAIRED,
    Cipher,
    Derive,
    Pairing,
    Unpaired,
    gossip_cipher,
)
from swarmnet.core.network.gossip.wire_ids import (
    HANDLE_BYTES,
    Malformed,
    handle,
    pack_id,
    scope_tag,
    unpack_id,
)
from swarmnet.core.network.keys import vouchers
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, EpochSecret
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey

CHALLENGE_BYTES: Final = 16
HEADER_BYTES: Final = 28
OVERHEAD_BYTES: Final = HEADER_BYTES + 16
"""What sealing adds to a body: the header and the tag."""
_NONCE: Final = struct.Struct("!IQ")
"""Boot, counter."""


class Kind(Enum):
    """The lower half of the first byte; the upper one is the form (pairing.py)."""

    DATAGRAM = 1
    SYNC_REQUEST = 2
    SYNC_REPLY = 3


_DATAGRAMS: Final = (PAIRED << 4 | Kind.DATAGRAM.value, COMMON << 4 | Kind.DATAGRAM.value)


class Refusal(Enum):
    """Why a message was dropped; the value is the name of its counter."""

    MALFORMED = "dropped_malformed"
    UNKNOWN_SCOPE = "dropped_unknown_scope"
    UNKNOWN_EPOCH = "dropped_unknown_epoch"
    STRANGER = "dropped_stranger"
    ANOTHER_BOOT = "dropped_another_boot"
    REFLECTED = "dropped_reflected"
    FORGED = "dropped_forged"
    REPLAYED = "dropped_replayed"
    UNVOUCHED = "dropped_unvouched"
    """Nobody vouches for the keys that it was made with, or it was made without."""


class Refused(Exception):
    """The message is not to be believed; the state is as before."""

    def __init__(self, why: Refusal) -> None:
        super().__init__(why.value)
        self.why = why


class Opened:
    """`to`: for whom an answer is to be sealed."""

    __slots__ = ("body", "scope", "sender", "to")

    def __init__(self, scope: str, sender: str, body: bytes, to: bytes) -> None:
        self.scope = scope
        self.sender = sender
        self.body = body
        self.to = to


def receiver(node_id: str, boot: int) -> bytes:
    """The receiver of a message: `seal` and `seal_reply` authenticate it and do not send it."""
    return handle(node_id) + boot.to_bytes(4, "big")


def _nobody_vouches(_node_id: str, _voucher: bytes) -> bool:
    return False


class Sealer:
    """One node's sealing and opening, for all scopes that it holds.

    `boot`: 32 random bits, new at each start: two boots of a node must not share one, or nonces could repeat.
    `derive` makes the common cipher of a sender; a simulation of many nodes may share what it made.
    `voucher`: the managers' of this node's keys.
    """

    def __init__(
        self,
        node_id: str,
        boot: int,
        derive: Derive = gossip_cipher,
        *,
        pair_key: PairKey | None = None,
        vouched: Callable[[str, bytes], bool] = _nobody_vouches,
    ) -> None:
        self._node_id = node_id
        self._handle = handle(node_id)
        self._me = receiver(node_id, boot)
        self._boot = boot
        self._counter = 0
        self.pairing = Pairing(node_id, derive, pair_key)
        self.voucher = b""
        self._vouched = vouched
        self._scopes: dict[bytes, Epochs] = {}
        self._outbound_ciphers: dict[str, dict[bytes, tuple[bytes, Cipher]]] = {}
        """The start of the header and the cipher, by scope and receiver."""
        self._channels = Channels()
        self.usurped = False
        """Somebody who holds the key has spoken in another's name, so that the other is not heard here:
        `rebind`."""

    # -- keys, and who is there ----------------------------------------------------------------------------

    def set_epochs(self, epochs: Epochs) -> None:
        """Accepts exactly these epochs of the scope from now on."""
        tag = scope_tag(epochs.scope)
        self._scopes[tag] = epochs
        self._outbound_ciphers.pop(epochs.scope, None)
        if epochs.current is not None:
            self._outbound_ciphers[epochs.scope] = {}
        if epochs.scope == GOSSIP_SCOPE:
            self.pairing.set_epochs(epochs)
            self._drop_ciphers()
        self._channels.drop_ciphers(tag)

    def forget(self, scope: str) -> None:
        tag = scope_tag(scope)
        self._scopes.pop(tag, None)
        self._outbound_ciphers.pop(scope, None)
        self._channels.drop_scope(tag)

    def epochs(self, scope: str) -> Epochs | None:
        return self._scopes.get(scope_tag(scope))

    def installed(self, scope: str) -> tuple[tuple[int, ...], int]:
        """The epochs that are accepted, and the one that is used to seal; 0 = none."""
        epochs = self.epochs(scope)
        if epochs is None:
            return (), 0
        return epochs.numbers(), epochs.current.number if epochs.current else 0

    def can_seal(self, scope: str) -> bool:
        return scope in self._outbound_ciphers

    def meet(self, node_id: str, boot: int, pair_key: bytes = b"") -> None:
        """Hear the member from now on, with this boot and no other one."""
        self.introduce(node_id, pair_key)
        self._channels.meet(node_id, boot)

    def introduce(self, node_id: str, pair_key: bytes) -> None:
        """Take the node's pair key, as the managers gave it."""
        if self.pairing.meet(node_id, pair_key):
            self._drop_ciphers()

    def part(self, node_id: str) -> None:
        """Hear the member no more, until it is met again."""
        self._channels.part(node_id)

    def rebind(self, boot: int) -> None:
        """Continues with another boot: whatever was sealed for the old one is refused."""
        self._boot = boot
        self._me = receiver(self._node_id, boot)
        self._channels.forget_windows()
        self.usurped = False

    # -- datagrams -----------------------------------------------------------------------------------------

    def seal(self, scope: str, body: bytes, to: bytes) -> bytes:
        """KeyError without a current epoch of the scope: nothing is ever sent in clear. Refused if there is
        no cipher for that receiver."""
        head, cipher = self._outbound_ciphers[scope].get(to) or self._outbound(scope, to)
        self._counter += 1
        nonce = _NONCE.pack(self._boot, self._counter)
        header = head + nonce
        return header + cipher.encrypt(nonce, body, header + to)

    def open(self, message: bytes) -> Opened:
        """The body, once the message has proved genuine and new; Refused otherwise."""
        if len(message) < OVERHEAD_BYTES or message[0] not in _DATAGRAMS:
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

    # -- streams -------------------------------------------------------------------------------------------

    def seal_request(self, scope: str, body: bytes, to_id: str, challenge: bytes) -> bytes:
        packed, to = pack_id(self._node_id), handle(to_id)
        self.introduce(to_id, b"")
        header, sealed = self._seal_stream(scope, Kind.SYNC_REQUEST, body, to, to + challenge)
        return bytes([len(packed)]) + packed + header + sealed

    def open_request(self, message: bytes, challenge: bytes) -> Opened:
        """Opens a request from any holder of the key, known or not. It answers a fresh challenge, which
        proves it new."""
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
        """Opens the reply of `sender` to the request that this node sealed for that challenge."""
        if len(message) < OVERHEAD_BYTES:
            raise Refused(Refusal.MALFORMED)
        return self._open_stream(message, Kind.SYNC_REPLY, sender, self._me + challenge)

    def _seal_stream(
        self, scope: str, kind: Kind, body: bytes, to: bytes, binding: bytes
    ) -> tuple[bytes, bytes]:
        """The header, with this node's voucher behind it where it has to show one, and the rest."""
        head, cipher = self._outbound_ciphers[scope].get(to) or self._outbound(scope, to)
        self._counter += 1
        nonce = _NONCE.pack(self._boot, self._counter)
        header = bytes([head[0] & 0xF0 | kind.value]) + head[1:] + nonce
        if kind is Kind.SYNC_REQUEST and head[0] >> 4 == PAIRED:
            if not self.voucher:
                raise Refused(Refusal.UNVOUCHED)
            header += self.voucher
        return header, cipher.encrypt(nonce, body, header + binding)

    def _open_stream(self, message: bytes, kind: Kind, sender: str, binding: bytes) -> Opened:
        form = message[0] >> 4
        if message[0] & 0x0F != kind.value or form not in (COMMON, PAIRED) or message[8:16] != handle(sender):
            raise Refused(Refusal.MALFORMED)
        if message[8:16] == self._handle:
            raise Refused(Refusal.REFLECTED)
        epochs, start, public = self._epochs(message), HEADER_BYTES, b""
        if kind is Kind.SYNC_REQUEST and form == PAIRED:
            start += vouchers.VOUCHER_BYTES
            voucher = message[HEADER_BYTES:start]
            if not self._vouched(sender, voucher):
                raise Refused(Refusal.UNVOUCHED)
            public = vouchers.pair_key(voucher)
        try:
            cipher = self.pairing.inbound(form, _secret(epochs, message[1]), sender, public)
            body = cipher.decrypt(message[16:HEADER_BYTES], message[start:], message[:start] + binding)
        except Unpaired:
            raise Refused(Refusal.UNVOUCHED) from None
        except InvalidTag as error:
            raise Refused(Refusal.FORGED) from error
        self.introduce(sender, public)
        boot, counter = _NONCE.unpack(message[16:HEADER_BYTES])
        self.usurped = self.usurped or self._channels.usurped(sender, boot, counter)
        return Opened(epochs.scope, sender, body, handle(sender) + message[16:20])

    # -- what is made when it is first needed --------------------------------------------------------------

    def _epochs(self, message: bytes) -> Epochs:
        epochs = self._scopes.get(message[2:8])
        if epochs is None:
            raise Refused(Refusal.UNKNOWN_SCOPE)
        return epochs

    def _channel(self, message: bytes) -> Channel:
        """The channel of a member whose first message in this scope this is."""
        epochs = self._epochs(message)
        if message[8:16] == self._handle:
            raise Refused(Refusal.REFLECTED)
        channel = self._channels.make(message[2:16], epochs.scope)
        if channel is None:
            raise Refused(Refusal.STRANGER)
        return channel

    def _cipher(self, channel: Channel, start: bytes) -> Cipher:
        """`start`: the first two bytes of a message."""
        secret = _secret(self._scopes[scope_tag(channel.scope)], start[1])
        try:
            cipher = self.pairing.inbound(start[0] >> 4, secret, channel.sender.node_id)
        except Unpaired:
            raise Refused(Refusal.UNVOUCHED) from None
        channel.ciphers[start] = cipher
        return cipher

    def _outbound(self, scope: str, to: bytes) -> tuple[bytes, Cipher]:
        tag, ciphers = scope_tag(scope), self._outbound_ciphers[scope]
        current = self._scopes[tag].current
        assert current is not None, "only then there is a place for it"
        try:
            form, cipher = self.pairing.outbound(current.secret, to[:HANDLE_BYTES])
        except Unpaired:
            raise Refused(Refusal.UNVOUCHED) from None
        if len(ciphers) >= MAX_CHANNELS:
            ciphers.clear()
        head = bytes([form << 4 | Kind.DATAGRAM.value, current.number & 0xFF]) + tag + self._handle
        ciphers[to] = head, cipher
        return head, cipher

    def _drop_ciphers(self) -> None:
        """All of them, in each scope: who is paired has changed, or with which key."""
        for made in self._outbound_ciphers.values():
            made.clear()
        self._channels.drop_ciphers()


def _secret(epochs: Epochs, epoch: int) -> EpochSecret:
    for live in epochs.live:
        if live.number & 0xFF == epoch:
            return live.secret
    raise Refused(Refusal.UNKNOWN_EPOCH)
