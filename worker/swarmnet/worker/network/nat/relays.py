"""TCP relays from IPv6 clients to published ports of IPv4-only sandboxes.

The kernel cannot translate between IP versions, or from [::1]. So the worker accepts these connections and
proxies them. Connections that the kernel translates never reach a relay.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection
from contextlib import closing
from typing import Final

import structlog

from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.network.nat.egress import HAS_IPV6

log = structlog.get_logger()

_LOOPBACK: Final = "127.0.0.1"
"""The address at which the host reaches its own published ports."""
_CHUNK_BYTES: Final = 1 << 18
_MAX_CONNECTIONS: Final = 1000
"""The limit for each port, which leaves the worker descriptors for its own work."""

_KEEPALIVE_IDLE_S: Final = 300
"""The idle time after which TCP keepalive probes start."""


class Relays:
    """One IPv6 relay for each TCP port published on this host, run on the caller's event loop."""

    def __init__(self) -> None:
        self._relays: dict[int, _Relay] = {}
        self._taken: set[int] = set()

    def __contains__(self, port: tuple[str, int]) -> bool:
        """Report whether a relay listens on this (protocol, number) port."""
        protocol, number = port
        return protocol == "tcp" and number in self._relays

    async def update(self, ports: Collection[int]) -> None:
        """Relay exactly these ports, except those on which a host process already listens for IPv6."""
        for number in self._relays.keys() - ports:
            await self._relays.pop(number).close()
        self._taken.intersection_update(ports)
        for number in sorted(ports - self._relays.keys()) if HAS_IPV6.exists() else ():
            relay = _Relay(number)
            try:
                await relay.open()
            except OSError as error:
                if number not in self._taken:
                    log.warning(
                        "cannot listen for IPv6 on a published port", port=number, reason=error.strerror
                    )
                self._taken.add(number)
            else:
                self._relays[number] = relay


class _Relay:
    def __init__(self, number: int) -> None:
        self._number = number
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Start listening. Raise OSError if the port is in use."""
        listener = socket.create_server(("::", self._number), family=socket.AF_INET6, backlog=128)
        self._server = await asyncio.start_server(self._serve, sock=listener, limit=_CHUNK_BYTES)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        await cancel_and_wait(*self._connections)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        try:
            if len(self._connections) <= _MAX_CONNECTIONS:
                await _proxy(reader, writer, self._number)
        except* OSError:
            writer.transport.abort()  # one side failed, so reset the other
        finally:
            writer.close()
            self._connections.remove(task)


async def _proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int) -> None:
    """Proxy a connection to the published port `number` until both directions end or one fails."""
    backend_reader, backend_writer = await asyncio.open_connection(_LOOPBACK, number, limit=_CHUNK_BYTES)
    _enable_keepalive(writer)
    _enable_keepalive(backend_writer)
    with closing(backend_writer):
        async with asyncio.TaskGroup() as directions:
            directions.create_task(_copy(reader, backend_writer))
            directions.create_task(_copy(backend_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(_CHUNK_BYTES):
        writer.write(chunk)
        await writer.drain()
    writer.write_eof()


def _enable_keepalive(writer: asyncio.StreamWriter) -> None:
    """Turn on TCP keepalive, so that a vanished peer does not hold its connection slot for ever."""
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE_S)
