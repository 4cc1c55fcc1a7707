"""Limits unauthenticated connections per source address.

gRPC limits a port's total connections and the handshake time, but not connections per address. So this module
scans the process's sockets and shuts down the excess.
"""

import asyncio
import os
import socket
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

MAX_CONNECTIONS_PER_ADDRESS: Final = 1024
"""High, because many nodes may share one NAT address and all reconnect to a new leader together."""
_SCAN_INTERVAL_S: Final = 1.0
_PAUSE_FACTOR: Final = 50
"""A scan pauses for this multiple of the CPU time it used. Wall time would stall it on a busy host."""
_BATCH: Final = 100
"""Descriptors inspected per event loop iteration: about a millisecond of work."""
_FD_DIR: Final = "/proc/self/fd"


class _Connection(NamedTuple):
    descriptor: int
    port: int
    host: str
    peer: str
    """The peer's address in gRPC's format."""


class ConnectionLimiter:
    """Closes unauthenticated connections to `ports` beyond `limit` per source address."""

    def __init__(self, ports: frozenset[int], limit: int) -> None:
        self._ports = ports
        self._limit = limit
        self._authenticated: set[str] = set()
        self._previous: set[_Connection] = set()
        self._ended: set[_Connection] = set()

    def mark_authenticated(self, peer: str) -> None:
        """Exempt a connection from the limit, because its peer has presented a valid certificate."""
        self._authenticated.add(peer)

    async def run(self) -> None:
        """Scan the connections once a second. Never returns."""
        while True:
            await self.scan()
            await asyncio.sleep(_SCAN_INTERVAL_S)

    async def scan(self) -> None:
        """Close excess unauthenticated connections. A new connection has until the next
        scan to authenticate."""
        authenticated = set(self._authenticated)
        try:
            descriptors = os.listdir(_FD_DIR)
        except OSError:  # listing needs a free descriptor
            return
        if max(len(descriptors), len(authenticated)) <= self._limit:
            return
        listed: set[_Connection] = set()
        began = time.thread_time()
        for number, descriptor in enumerate(map(int, descriptors), start=1):
            if (found := self._connection(descriptor)) is not None:
                listed.add(found)
            if number % _BATCH == 0:  # not on a thread, which would wait for the GIL at each descriptor
                await asyncio.sleep(_PAUSE_FACTOR * (time.thread_time() - began))
                began = time.thread_time()
        self._ended &= listed  # gRPC closes these descriptors later
        current = listed - self._ended
        self._authenticated -= authenticated - {each.peer for each in current}
        by_source = defaultdict(list)
        for connection in current:
            if connection.peer not in self._authenticated:
                by_source[connection.port, _source_key(connection.host)].append(connection)
        for group in by_source.values():
            lingering = [each for each in group if each in self._previous]
            for connection in lingering[: max(0, len(group) - self._limit)]:
                self._shut_down(connection)
                self._ended.add(connection)
        self._previous = current

    def _connection(self, descriptor: int) -> _Connection | None:
        """Return the connection on a descriptor, or None if it is closed or not on a limited port."""
        try:
            with _socket(descriptor) as sock:
                here, other = sock.getsockname(), sock.getpeername()
        except OSError:
            return None
        if not isinstance(here, tuple) or not isinstance(here[0], str) or here[1] not in self._ports:
            return None
        host, number = other[0].removeprefix("::ffff:"), other[1]
        peer = f"ipv6:%5B{host}%5D:{number}" if ":" in host else f"ipv4:{host}:{number}"
        return _Connection(descriptor, here[1], host, peer)

    def _shut_down(self, connection: _Connection) -> None:
        """Shut a connection down through a duplicate descriptor, since gRPC may close and
        reuse the original."""
        try:
            descriptor = os.dup(connection.descriptor)
        except OSError:
            return
        try:
            if self._connection(descriptor) == connection._replace(descriptor=descriptor):
                with suppress(OSError), _socket(descriptor) as sock:  # the peer may have closed first
                    sock.shutdown(socket.SHUT_RDWR)
        finally:
            os.close(descriptor)


@contextmanager
def _socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor as a socket without taking ownership. Raise OSError if it is not a socket."""
    adopted = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, fileno=descriptor)
    try:
        yield adopted
    finally:
        adopted.detach()


def _source_key(host: str) -> bytes:
    """Return the key to count a host under: its IPv4 address, or its IPv6 /64, all of which one
    host may use."""
    if ":" not in host:
        return socket.inet_aton(host)
    return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:8]
