"""Nobody takes a port for himself: connections from one address that have not shown whose they are.

gRPC bounds the connections of a port in all, and the seconds of a handshake, but does not tell addresses
apart. So the sockets of this process are looked at, and what is too much is shut down.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

MAX_CONNECTIONS_PER_ADDRESS: Final = 1024
"""Behind one address there may be many nodes, which all come at once to a new leader."""
_EACH_S: Final = 1.0
_SHARE: Final = 50
"""A scan pauses for this multiple of the CPU time it used. Wall time would stall it on a busy host."""
_AT_ONCE: Final = 100
"""Connections looked at in a turn of the event loop: a millisecond."""
_OWN: Final = "/proc/self/fd"


class _Connection(NamedTuple):
    descriptor: int
    port: int
    host: str
    peer: str
    """The peer's address as gRPC writes it."""


class ConnectionLimiter:
    """`ports`: those that are open to everybody."""

    def __init__(self, ports: frozenset[int], most: int) -> None:
        self._ports = ports
        self._most = most
        self._known: set[str] = set()
        self._before: set[_Connection] = set()
        self._ended: set[_Connection] = set()

    def mark_authenticated(self, peer: str) -> None:
        """Notes the connection of a call whose caller has shown a certificate that counts."""
        self._known.add(peer)

    async def run(self) -> None:
        """Ends surplus connections of strangers, once a second. Never returns."""
        while True:
            await self.scan()
            await asyncio.sleep(_EACH_S)

    async def scan(self) -> None:
        """A caller has until the next look to say who it is. After that, the connections from its address are
        counted."""
        known = set(self._known)
        try:
            descriptors = os.listdir(_OWN)
        except OSError:  # it takes a free descriptor
            return
        if max(len(descriptors), len(known)) <= self._most:
            return
        listed: set[_Connection] = set()
        began = time.thread_time()
        for number, descriptor in enumerate(map(int, descriptors), start=1):
            if (found := self._connection(descriptor)) is not None:
                listed.add(found)
            if number % _AT_ONCE == 0:  # a thread would wait for the interpreter's lock at each of them
                await asyncio.sleep(_SHARE * (time.thread_time() - began))
                began = time.thread_time()
        self._ended &= listed  # gRPC closes them when it comes to it
        there = listed - self._ended
        self._known -= known - {each.peer for each in there}
        crowds = defaultdict(list)
        for connection in there:
            if connection.peer not in self._known:
                crowds[connection.port, _neighbourhood(connection.host)].append(connection)
        for crowd in crowds.values():
            stayed = [each for each in crowd if each in self._before]
            for connection in stayed[: max(0, len(crowd) - self._most)]:
                self._end(connection)
                self._ended.add(connection)
        self._before = there

    def _connection(self, descriptor: int) -> _Connection | None:
        """The connection at a descriptor; None if it is none of such a port, or none any more."""
        try:
            with _socket(descriptor) as looked_at:
                here, other = looked_at.getsockname(), looked_at.getpeername()
        except OSError:
            return None
        if not isinstance(here, tuple) or not isinstance(here[0], str) or here[1] not in self._ports:
            return None
        host, number = other[0].removeprefix("::ffff:"), other[1]
        peer = f"ipv6:%5B{host}%5D:{number}" if ":" in host else f"ipv4:{host}:{number}"
        return _Connection(descriptor, here[1], host, peer)

    def _end(self, connection: _Connection) -> None:
        """Ends the connection through a descriptor of our own: gRPC may close its one at any moment, and open
        something else under that number."""
        try:
            descriptor = os.dup(connection.descriptor)
        except OSError:
            return
        try:
            if self._connection(descriptor) == connection._replace(descriptor=descriptor):
                with suppress(OSError), _socket(descriptor) as ending:  # the other side may be first
                    ending.shutdown(socket.SHUT_RDWR)
        finally:
            os.close(descriptor)


@contextmanager
def _socket(descriptor: int) -> Iterator[socket.socket]:
    """A socket that somebody else closes. OSError if the descriptor is no socket."""
    adopted = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, fileno=descriptor)
    try:
        yield adopted
    finally:
        adopted.detach()


def _neighbourhood(host: str) -> bytes:
    """An IPv4 address; of IPv6 the network of 64 bits, since a host may have any address there."""
    if ":" not in host:
        return socket.inet_aton(host)
    return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:8]
