"""DNS over TCP: length-prefixed messages on a non-blocking socket (RFC 7766)."""

import select
import socket
from collections.abc import Callable
from typing import Final

from swarmnet.worker.network.dns.poller import Poller

_READ_BYTES: Final = 1024
"""Small, because all queries of one read are answered before another socket has its turn."""
_MAX_UNSENT_BYTES: Final = 256 * 1024


class Stream:
    """A TCP connection, possibly still connecting. It reads only while it has nothing left to send.

    `on_data` gets the complete messages of each read, possibly none. `on_end` is called when the peer has
    finished sending or the connection has failed; the owner must still call `close`.
    """

    def __init__(
        self,
        poller: Poller,
        sock: socket.socket,
        on_data: Callable[[list[bytes]], None],
        on_end: Callable[[], None],
    ) -> None:
        self._poller, self._socket, self._on_data, self._on_end = poller, sock, on_data, on_end
        self._received = self.unsent = b""
        self.resume()

    def send(self, message: bytes) -> None:
        """Send a message. Drop it if the peer has stopped reading, or the connection has ended."""
        data = len(message).to_bytes(2, "big") + message
        if not self.unsent:
            if not self._write(data):
                self.resume()
        elif len(self.unsent) < _MAX_UNSENT_BYTES:
            self.unsent += data

    def pause(self) -> None:
        self._poller.unwatch(self._socket)

    def resume(self) -> None:
        if self.unsent:
            self._poller.watch(self._socket, self._flush, select.EPOLLOUT)
        else:
            self._poller.watch(self._socket, self._read)

    def close(self) -> None:
        self._poller.close(self._socket)
        self._on_data = self._on_end = _ignore  # break the reference cycle with the owner

    def _write(self, data: bytes) -> bool:
        """Write as much as the socket takes, and report whether nothing is left."""
        try:
            sent = self._socket.send(data)
            self.unsent = data[sent:]
        except BlockingIOError:
            self.unsent = data
        except OSError:
            self.unsent = b""  # the next read reports the end
        return not self.unsent

    def _flush(self) -> None:
        self._write(self.unsent)
        self.resume()

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.pause()
            self._on_end()
            return
        data, messages = self._received + data, []
        while len(data) >= 2 and len(data) >= (end := 2 + (data[0] << 8 | data[1])):
            messages.append(data[2:end])
            data = data[end:]
        self._received = data
        self._on_data(messages)


def _ignore(*_: object) -> None:
    pass
