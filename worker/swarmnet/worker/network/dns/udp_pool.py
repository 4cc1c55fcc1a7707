"""UDP sockets for forwarded queries, reused because opening and closing one costs a quarter of a query.

Every query still gets a new random source port: disconnecting a socket releases the port that the kernel
chose for it (connect(2), AF_UNSPEC).
"""

import select
import socket
from collections.abc import Callable
from typing import Any, Final

from swarmnet.core.network.dns.messages import MAX_TCP_BYTES
from swarmnet.host.system.libc import libc
from swarmnet.worker.network.dns.poller import Poller

_MAX_IDLE: Final = 32
"""The most unused sockets kept for each address family."""
_UDP: Final = int(socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
_AF_UNSPEC_ADDRESS: Final = bytes(16)


class UdpPool:
    """Provides connected UDP sockets that the poller watches."""

    def __init__(self, poller: Poller) -> None:
        self.poller = poller
        self.buffer = memoryview(bytearray(MAX_TCP_BYTES))
        self._idle: dict[int, list[UdpSocket]] = {int(socket.AF_INET): [], int(socket.AF_INET6): []}

    def connect(self, family: int, address: Any, on_datagram: Callable[[bytes | None], None]) -> UdpSocket:
        """Return a socket with a new source port, or raise OSError.

        `on_datagram` gets each datagram from `address`, or None if that is unreachable.
        """
        idle = self._idle[family]
        sock = idle.pop() if idle else UdpSocket(self, socket.socket(family, _UDP), idle)
        sock.connect(address, on_datagram)
        return sock

    def close(self) -> None:
        """Close the unused sockets."""
        for idle in self._idle.values():
            while idle:
                idle.pop().destroy()


class UdpSocket:
    """A socket of the pool. `close` returns it to the list `idle`, if any; it must not be used afterwards."""

    def __init__(self, pool: UdpPool, sock: socket.socket, idle: list[UdpSocket] | None) -> None:
        self._pool, self._idle = pool, idle
        self._on_datagram: Callable[[bytes | None], None] | None = None
        self._socket = sock
        self._descriptor = self._socket.fileno()
        self._unread = select.poll()
        try:
            self._unread.register(self._descriptor, select.POLLIN)
            pool.poller.watch(self._socket, self._read)
        except OSError:
            self._socket.close()
            raise

    def connect(self, address: Any, on_datagram: Callable[[bytes | None], None]) -> None:
        try:
            self._socket.connect(address)
        except OSError:
            self.destroy()
            raise
        self._on_datagram = on_datagram

    def send(self, message: bytes) -> None:
        self._socket.send(message)

    def close(self) -> None:
        """Release the source port. A socket with unread data is not reused, lest the next query read it."""
        self._on_datagram = None
        if (
            self._idle is not None
            and len(self._idle) < _MAX_IDLE
            and libc.connect(self._descriptor, _AF_UNSPEC_ADDRESS, len(_AF_UNSPEC_ADDRESS)) == 0
            and not self._unread.poll(0)
        ):
            self._idle.append(self)
        else:
            self.destroy()

    def destroy(self) -> None:
        self._pool.poller.close(self._socket)

    def _read(self) -> None:
        buffer = self._pool.buffer
        datagram: bytes | None = None
        try:
            size = self._socket.recv_into(buffer)  # mypyc would call this twice inside the slice
            datagram = buffer[:size].tobytes()
        except BlockingIOError:
            return
        except OSError:
            pass  # an ICMP error
        if self._on_datagram is not None:
            self._on_datagram(datagram)
