"""A TLS server transport that supports half-close.

`docker exec -i` and `docker load` close their input and then read the response. asyncio's TLS transport would
close the whole connection at that point.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from ssl import MemoryBIO, SSLContext, SSLError, SSLWantReadError
from typing import Any, Final

_PIECE_BYTES: Final = 1 << 16
_HANDSHAKE_S: Final = 60.0


class TlsProtocol(asyncio.Protocol):
    """Terminates TLS on a TCP connection. `make` creates the inner protocol after the handshake."""

    def __init__(self, context: Callable[[], SSLContext], make: Callable[[], asyncio.BaseProtocol]) -> None:
        self._make = make
        self._received, self._to_send = MemoryBIO(), MemoryBIO()
        self._tls = context().wrap_bio(self._received, self._to_send, server_side=True)
        self._raw = asyncio.Transport()
        self._inner: _PlaintextTransport | None = None
        self._handshake_timeout: asyncio.TimerHandle | None = None
        self._eof_received = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._raw = transport
        self._handshake_timeout = asyncio.get_running_loop().call_later(_HANDSHAKE_S, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received.write(data)
        self.read()

    def eof_received(self) -> bool:
        """Close the connection, because an EOF without close_notify may be a truncation attack."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self._handshake_timeout is not None:
            self._handshake_timeout.cancel()
        if self._inner is not None:
            self._inner.get_protocol().connection_lost(exc)

    def pause_writing(self) -> None:
        if self._inner is not None:
            self._inner.get_protocol().pause_writing()

    def resume_writing(self) -> None:
        if self._inner is not None:
            self._inner.get_protocol().resume_writing()

    def read(self) -> None:
        """Advance the handshake, and deliver decrypted data while the inner protocol is reading."""
        try:
            if self._inner is None:
                self._handshake()
            while self._inner is not None and self._inner.is_reading() and not self._eof_received:
                self._deliver(self._inner, self._tls.read(_PIECE_BYTES))
        except SSLWantReadError:
            pass
        except SSLError:
            self.send()  # the TLS alert
            self._raw.close()
            return
        self.send()

    def _handshake(self) -> None:
        self._tls.do_handshake()
        assert self._handshake_timeout is not None
        self._handshake_timeout.cancel()
        protocol = self._make()
        extra = {"peercert": self._tls.getpeercert(), "peercert_der": self._tls.getpeercert(binary_form=True)}
        self._inner = _PlaintextTransport(self, self._raw, protocol, extra)
        protocol.connection_made(self._inner)

    def _deliver(self, inner: _PlaintextTransport, data: bytes) -> None:
        protocol = inner.get_protocol()
        assert isinstance(protocol, asyncio.Protocol)
        if data:
            protocol.data_received(data)
            return
        self._eof_received = True
        if not protocol.eof_received():
            inner.close()

    def write(self, data: bytes) -> None:
        self._tls.write(data)
        self.send()

    def end(self) -> None:
        """Send close_notify."""
        with suppress(SSLError):  # the peer has not sent its own yet, or is gone
            self._tls.unwrap()
        self.send()

    def send(self) -> None:
        if data := self._to_send.read():
            self._raw.write(data)


class _PlaintextTransport(asyncio.Transport):
    """The plaintext transport of the inner protocol.

    It does not identify itself as TLS, because asyncio streams would then refuse to half-close.
    """

    def __init__(
        self, tls: TlsProtocol, raw: asyncio.Transport, protocol: asyncio.BaseProtocol, extra: dict[str, Any]
    ) -> None:
        super().__init__()
        self._tls, self._raw, self._protocol, self._peer = tls, raw, protocol, extra
        self._is_reading, self._eof_sent = True, False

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
        asyncio.get_running_loop().call_soon(self._tls.read)  # deliver buffered data

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._eof_sent and not self._raw.is_closing():
            self._tls.write(bytes(data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._eof_sent and not self._raw.is_closing():
            self._eof_sent = True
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
