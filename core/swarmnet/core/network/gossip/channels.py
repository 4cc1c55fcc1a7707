"""Receive state for datagrams: the known senders, their boot ids, replay windows and ciphers.

A channel is one sender in one scope. It is created by the sender's first datagram and may be evicted, because
its contents can be derived again. Replay windows cannot, so they outlive a member's removal or restart.
"""

from collections import OrderedDict
from collections.abc import Container
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

from swarmnet.core.network.gossip.limits import MAX_BOOTS, MAX_CHANNELS, MAX_MEMBERS
from swarmnet.core.network.gossip.wire_ids import HANDLE_BYTES, SCOPE_TAG_BYTES, handle
from swarmnet.core.network.keys.replay import ReplayWindow

_NO_BOOT: Final = -1


class Sender:
    """A gossip peer's boot id, and its replay windows by boot id. `boot` is -1 for a removed member."""

    __slots__ = ("_windows", "binding", "boot", "node_id", "window")

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.boot = _NO_BOOT
        self.binding = b""
        self.window = ReplayWindow()
        self._windows: OrderedDict[int, ReplayWindow] = OrderedDict()

    def set_boot(self, boot: int) -> None:
        self.boot = boot
        self.binding = handle(self.node_id) + boot.to_bytes(4, "big")
        self.window = self.window_of(boot)

    def window_of(self, boot: int) -> ReplayWindow:
        window = self._windows.setdefault(boot, ReplayWindow())
        self._windows.move_to_end(boot)
        if len(self._windows) > MAX_BOOTS:
            self._windows.popitem(last=False)
        return window

    def forget_windows(self) -> None:
        self._windows.clear()
        self.window = self.window_of(self.boot)

    def has_window(self, boot: int) -> bool:
        return boot in self._windows


class Channel:
    """The cached ciphers for gossip datagrams from one sender in one key scope.

    `ciphers` is keyed by a message's first two bytes: its kind, and the low 8 bits of the epoch.
    """

    __slots__ = ("ciphers", "scope", "sender")

    def __init__(self, scope: str, sender: Sender) -> None:
        self.scope = scope
        self.sender = sender
        self.ciphers: dict[bytes, AESGCMSIV] = {}


class Channels:
    """The gossip receive state of each sender and key scope, keyed by the ids in a datagram's header."""

    def __init__(self) -> None:
        self._senders: dict[bytes, Sender] = {}
        self._channels: dict[bytes, Channel] = {}
        self.get = self._channels.get

    def add_member(self, node_id: str, boot: int) -> None:
        key = handle(node_id)
        sender = self._senders.get(key)
        if sender is None:
            if len(self._senders) > MAX_MEMBERS:
                self._evict_removed_sender()
            sender = self._senders[key] = Sender(node_id)
        sender.set_boot(boot)

    def remove_member(self, node_id: str) -> None:
        if (sender := self._senders.get(handle(node_id))) is not None:
            sender.boot = _NO_BOOT

    def make(self, key: bytes, scope: str) -> Channel | None:
        """Create the receive state for the scope and sender in the header bytes `key`; None if unknown."""
        sender = self._senders.get(key[SCOPE_TAG_BYTES : SCOPE_TAG_BYTES + HANDLE_BYTES])
        if sender is None or sender.boot == _NO_BOOT:
            return None
        if len(self._channels) >= MAX_CHANNELS:
            del self._channels[next(iter(self._channels))]
        channel = self._channels[key] = Channel(scope, sender)
        return channel

    def is_key_reused(self, node_id: str, boot: int, counter: int) -> bool:
        """Report whether an impostor must have sent gossip datagrams with this sender's key.

        `counter` is the sender's true message counter. If the replay window is far ahead of it, the sender's
        own datagrams would be dropped for a long time.
        """
        sender = self._senders.get(handle(node_id))
        return sender is not None and sender.has_window(boot) and sender.window_of(boot).is_too_old(counter)

    def forget_windows(self) -> None:
        """Reset all replay windows. This is safe only when this node changes its own boot id."""
        for sender in self._senders.values():
            sender.forget_windows()

    def drop_ciphers(self, tag: bytes = b"", kept_epochs: Container[int] = ()) -> None:
        """Drop the other epochs' ciphers of the scope with this tag, or of all scopes if the tag is empty."""
        for key, channel in self._channels.items():
            if key.startswith(tag):
                for start in [start for start in channel.ciphers if start[1] not in kept_epochs]:
                    del channel.ciphers[start]

    def drop_scope(self, tag: bytes) -> None:
        for key in [key for key in self._channels if key.startswith(tag)]:
            del self._channels[key]

    def _evict_removed_sender(self) -> None:
        gone = next((key for key, sender in self._senders.items() if sender.boot == _NO_BOOT), None)
        if gone is not None:
            del self._senders[gone]
            for key in [key for key in self._channels if key.endswith(gone)]:
                del self._channels[key]
