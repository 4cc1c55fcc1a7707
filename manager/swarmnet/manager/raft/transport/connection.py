"""A TLS connection between two managers that carries length-prefixed protobuf messages.

    length (4, little-endian) · message

Incoming messages go to the handler directly from the event loop's callback, without a task or queue, because
every write passes through here several times.
"""

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable
from typing import Final, Protocol, cast

from google.protobuf.message import Message as Proto

MAX_FRAME_BYTES: Final = 4 * 1024 * 1024
_LENGTH: Final = struct.Struct("<I")
_PEER_TIMEOUT_S: Final = 8
"""A peer that acknowledges nothing for this long is considered dead (tcp(7), TCP_USER_TIMEOUT)."""
_TCP_THIN_LINEAR_TIMEOUTS: Final = 16  # <linux/tcp.h>; Python does not name it


class Handler(Protocol):
    """The receiver of a connection's events."""

    def opened(self, connection: Connection) -> None: ...
    def frame(self, connection: Connection, raw: bytes) -> None:
        """Handle one complete message. Raising ValueError aborts the connection."""

    def read_finished(self, connection: Connection) -> None:
        """Handle the end of a read, after all its complete messages were delivered."""

    def closed(self, connection: Connection, reason: str) -> None:
        """Handle the end of the connection. Called once, after `opened`."""


class Connection(asyncio.Protocol):
    """One Raft connection, created by the event loop after TLS has verified both certificates.

    The handler sets `peer_id`. `check_trust` (trust.py) sets `listed` and `provisional`.
    """

    def __init__(self, handler: Handler) -> None:
        self.peer_id = ""
        self.listed = self.provisional = False
        self._handler = handler
        self._received = bytearray()
        self._close_reason = ""
        self._transport: asyncio.Transport | None = None

    @property
    def peer_certificate(self) -> bytes:
        """The peer's certificate in DER."""
        assert self._transport is not None
        found: ssl.SSLObject = self._transport.get_extra_info("ssl_object")
        return found.getpeercert(binary_form=True) or b""

    @property
    def unsent_bytes(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def write(self, message: Proto) -> None:
        self.write_raw(message.SerializeToString())

    def write_raw(self, raw: bytes) -> None:
        """Send a message that is already encoded."""
        assert self._transport is not None
        self._transport.write(_LENGTH.pack(len(raw)) + raw)

    def end(self, reason: str) -> None:
        """Close the connection after flushing pending writes, and ignore further input."""
        self._close_reason = self._close_reason or reason
        if self._transport is not None:
            self._transport.close()

    def abort(self, reason: str) -> None:
        """Close the connection immediately, discarding pending writes."""
        self._close_reason = self._close_reason or reason
        if self._transport is not None:
            self._transport.abort()

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports are not subclasses
        _use_linear_timeouts(transport.get_extra_info("socket"))
        _enable_keepalive(transport.get_extra_info("socket"))
        self._handler.opened(self)

    def data_received(self, data: bytes) -> None:
        if self._close_reason:
            return
        self._received += data
        try:
            self._deliver_frames(self._handler.frame)
            self._handler.read_finished(self)
        except ValueError as error:
            self.abort(str(error))

    def connection_lost(self, error: Exception | None) -> None:
        self._handler.closed(self, self._close_reason or str(error or "the other end closed it"))

    def _deliver_frames(self, deliver: Callable[[Connection, bytes], None]) -> None:
        """Pass each complete message to `deliver`. Raise ValueError for a length above the limit."""
        received, start = self._received, 0
        while not self._close_reason and len(received) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(received, start)
            if length > MAX_FRAME_BYTES:
                raise ValueError(f"Raft message of {length} bytes is above the limit of {MAX_FRAME_BYTES}")
            end = start + _LENGTH.size + length
            if len(received) < end:
                break
            raw = bytes(received[start + _LENGTH.size : end])
            start = end
            deliver(self, raw)
        del received[:start]


def _use_linear_timeouts(connected: socket.socket) -> None:
    """Retransmit at a fixed interval, so that a few lost packets in a row do not cause an election."""
    connected.setsockopt(socket.IPPROTO_TCP, _TCP_THIN_LINEAR_TIMEOUTS, 1)


def _enable_keepalive(connected: socket.socket) -> None:
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PEER_TIMEOUT_S // 2)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _PEER_TIMEOUT_S * 1000)
