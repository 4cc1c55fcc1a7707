"""TLS whose two ways end one by one.

`docker exec -i` and `docker load` end their input, and then read the answer. asyncio's own closes a
connection when the other side has said all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from ssl import MemoryBIO, SSLContext, SSLError, SSLWantReadError
from typing import Any, Final

_PIECE_BYTES: Final = 1 << 16
_HANDSHAKE_S: Final = 60.0


class Secured(asyncio.Protocol):
    """The protocol of the TCP connection. `make` makes the protocol inside, once the client has shown its
    certificate."""

    def __init__(self, context: Callable[[], SSLContext], make: Callable[[], asyncio.BaseProtocol]) -> None:
        self._make = make
        self._received, self._to_send = MemoryBIO(), MemoryBIO()
        self._tls = context().wrap_bio(self._received, self._to_send, server_side=True)
        self._raw = asyncio.Transport()
        self._inside: _Inside | None = None
        self._patience: asyncio.TimerHandle | None = None
        self._has_ended = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._raw = transport
        self._patience = asyncio.get_running_loop().call_later(_HANDSHAKE_S, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received.write(data)
        self.read()

    def eof_received(self) -> bool:
        """Closes the connection: without TLS's word that all was said, somebody may have cut it off."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self._patience is not None:
            self._patience.cancel()
        if self._inside is not None:
            self._inside.get_protocol().connection_lost(exc)

    def pause_writing(self) -> None:
        if self._inside is not None:
            self._inside.get_protocol().pause_writing()

    def resume_writing(self) -> None:
        if self._inside is not None:
            self._inside.get_protocol().resume_writing()

    def read(self) -> None:
        """Passes on what there is, for as long as somebody takes it."""
        try:
            if self._inside is None:
                self._begin()
            while self._inside is not None and self._inside.is_reading() and not self._has_ended:
                self._pass_on(self._inside, self._tls.read(_PIECE_BYTES))
        except SSLWantReadError:
            pass
        except SSLError:
            self.send()  # why it is refused
            self._raw.close()
            return
        self.send()

    def _begin(self) -> None:
        self._tls.do_handshake()
        assert self._patience is not None
        self._patience.cancel()
        protocol = self._make()
        extra = {"peercert": self._tls.getpeercert(), "peercert_der": self._tls.getpeercert(binary_form=True)}
        self._inside = _Inside(self, self._raw, protocol, extra)
        protocol.connection_made(self._inside)

    def _pass_on(self, inside: _Inside, data: bytes) -> None:
        protocol = inside.get_protocol()
        assert isinstance(protocol, asyncio.Protocol)
        if data:
            protocol.data_received(data)
            return
        self._has_ended = True
        if not protocol.eof_received():
            inside.close()

    def write(self, data: bytes) -> None:
        self._tls.write(data)
        self.send()

    def end(self) -> None:
        """Says that this was all."""
        with suppress(SSLError):  # the other side has not said so, or is gone
            self._tls.unwrap()
        self.send()

    def send(self) -> None:
        if data := self._to_send.read():
            self._raw.write(data)


class _Inside(asyncio.Transport):
    """What the protocol inside writes to. It does not seem to be TLS, on which streams would not end one by
    one."""

    def __init__(
        self, tls: Secured, raw: asyncio.Transport, protocol: asyncio.BaseProtocol, extra: dict[str, Any]
    ) -> None:
        super().__init__()
        self._tls, self._raw, self._protocol, self._peer = tls, raw, protocol, extra
        self._is_reading, self._is_over = True, False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._peer[name] if name in self._peer else self._raw.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def is_reading(self) -> bool:
        return self._is_reading and not self._raw.is_closing()

    def pause_reading(self) -> None:
        self._is_reading = False
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._is_reading = True
        self._raw.resume_reading()
        asyncio.get_running_loop().call_soon(self._tls.read)  # what came before

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._is_over and not self._raw.is_closing():
            self._tls.write(bytes(data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._is_over and not self._raw.is_closing():
            self._is_over = True
            self._tls.end()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def close(self) -> None:
        self.write_eof()
        self._raw.close()

    def abort(self) -> None:
        self._raw.abort()

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)
