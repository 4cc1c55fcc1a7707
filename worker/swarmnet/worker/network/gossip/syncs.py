"""The TCP client and server for gossip syncs, one connection per sync. gossip.proto describes the format.

This uses plain sockets: a thousand nodes that start together make thousands of small syncs, and asyncio's
streams cost several times as much.
"""

import asyncio
import secrets
import socket
import struct
from collections import Counter
from collections.abc import Callable
from typing import Final, TypeAlias

from swarmnet.core.network.gossip.limits import (
    MAX_CONNECTIONS,
    MAX_CONNECTIONS_PER_HOST,
    MAX_SYNC_BYTES,
    SYNC_TIMEOUT_S,
)
from swarmnet.core.network.gossip.seal import CHALLENGE_BYTES
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.network.gossip.datagrams import split_address

Answer: TypeAlias = Callable[[bytes, bytes], bytes | None]
"""A function from a sync request and its challenge to the reply, or to None if the request is rejected."""
_LENGTH: Final = struct.Struct("!I")
_CHUNK_BYTES: Final = 64 * 1024
_PAUSE_S: Final = 0.1
"""The pause after accept fails, for example for lack of file descriptors. The connection stays queued."""


class Listener:
    """A TCP server that answers one sync request per connection. Raises OSError if it cannot bind."""

    def __init__(self, host: str, port: int, answer: Answer, counters: Counter[str]) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=MAX_CONNECTIONS)
        self._socket.setblocking(False)
        self._answer = answer
        self._counters = counters
        self._hosts: Counter[str] = Counter()
        self._tasks = Jobs()
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._listen()

    async def close(self) -> None:
        self._closed = True
        self._loop.remove_reader(self._socket)
        self._socket.close()
        await self._tasks.cancel()

    def _listen(self) -> None:
        if not self._closed:
            self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        try:
            connection, (host, *_) = self._socket.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return  # the client has already disconnected
        except OSError:
            self._counters["refused_connections"] += 1
            self._loop.remove_reader(self._socket)
            self._loop.call_later(_PAUSE_S, self._listen)
            return
        if len(self._tasks) >= MAX_CONNECTIONS or self._hosts[host] >= MAX_CONNECTIONS_PER_HOST:
            self._counters["refused_connections"] += 1
            connection.close()
            return
        connection.setblocking(False)
        self._hosts[host] += 1
        task = self._tasks.start(self._serve(connection, host))
        task.add_done_callback(lambda _: connection.close())  # a task cancelled before it starts runs no code

    async def _serve(self, connection: socket.socket, host: str) -> None:
        """Send a challenge and answer one request. An unauthenticated client's connection is just closed."""
        try:
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                challenge = secrets.token_bytes(CHALLENGE_BYTES)
                await asyncio.get_running_loop().sock_sendall(connection, challenge)
                if (reply := self._answer(await _read(connection), challenge)) is not None:
                    await _write(connection, reply)
        except OSError, EOFError, TimeoutError:
            self._counters["dropped_connections"] += 1
        finally:
            connection.close()
            self._hosts[host] -= 1
            if not self._hosts[host]:
                del self._hosts[host]


async def request_sync(address: str, begin: Callable[[bytes], bytes | None]) -> bytes | None:
    """Connect to IP:port, send the request that `begin` builds from the challenge, and return the reply.

    Return None if `begin` does. Raise OSError, EOFError or TimeoutError if no reply arrives.
    """
    host, port = split_address(address)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as connection:
        connection.setblocking(False)
        async with asyncio.timeout(SYNC_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(connection, (host, port))
            request = begin(await _read_exactly(connection, CHALLENGE_BYTES))
            if request is None:
                return None
            await _write(connection, request)
            return await _read(connection)


async def _write(connection: socket.socket, message: bytes) -> None:
    await asyncio.get_running_loop().sock_sendall(connection, _LENGTH.pack(len(message)) + message)


async def _read(connection: socket.socket) -> bytes:
    """Read a length-prefixed message. Raise EOFError if it is truncated or exceeds MAX_SYNC_BYTES."""
    (length,) = _LENGTH.unpack(await _read_exactly(connection, _LENGTH.size))
    if length > MAX_SYNC_BYTES:
        raise EOFError(f"sync message is longer than {MAX_SYNC_BYTES} bytes")
    return await _read_exactly(connection, length)


async def _read_exactly(connection: socket.socket, size: int) -> bytes:
    """Read `size` bytes, or raise EOFError. Memory is allocated as data arrives, not up front."""
    loop, parts = asyncio.get_running_loop(), []
    while size:
        part = await loop.sock_recv(connection, min(size, _CHUNK_BYTES))
        if not part:
            raise EOFError("connection closed by the peer")
        parts.append(part)
        size -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)
