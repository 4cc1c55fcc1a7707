"""Published ports for who comes by IPv6 to a task that has only IPv4.

The kernel translates no address to one of the other version, and nothing to [::1]. So the worker takes these
connections itself and passes on what both ends say. Whatever the kernel translates never comes here.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection
from contextlib import closing
from typing import Final

import structlog

from swarmnet.worker.network.nat.egress import HAS_IPV6

log = structlog.get_logger()

_NEAR: Final = "127.0.0.1"
"""The address at which the host itself reaches its published ports."""
_PIECE_BYTES: Final = 1 << 18
_MOST_CONNECTIONS: Final = 1000
"""The limit of one port: what comes beyond is refused, so that the worker has files left for its own work."""

_SILENCE_S: Final = 300
"""An end that was silent for so long is asked whether it is still there."""


class Relays:
    """One for each TCP port that is published on this host, on the event loop that calls."""

    def __init__(self) -> None:
        self._relays: dict[int, _Relay] = {}
        self._taken: set[int] = set()

    def __contains__(self, port: tuple[str, int]) -> bool:
        """Whether the worker itself answers at the port: protocol and number."""
        protocol, number = port
        return protocol == "tcp" and number in self._relays

    async def update(self, ports: Collection[int]) -> None:
        """Answer at these ports and no others. One that a program of the host has on IPv6 stays its own."""
        for number in self._relays.keys() - ports:
            await self._relays.pop(number).close()
        self._taken.intersection_update(ports)
        for number in sorted(ports - self._relays.keys()) if HAS_IPV6.exists() else ():
            relay = _Relay(number)
            try:
                await relay.open()
            except OSError as error:
                if number not in self._taken:
                    log.warning("published port not answered on IPv6", port=number, reason=error.strerror)
                self._taken.add(number)
            else:
                self._relays[number] = relay


class _Relay:
    def __init__(self, number: int) -> None:
        self._number = number
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """OSError if another has the port."""
        listener = socket.create_server(("::", self._number), family=socket.AF_INET6, backlog=128)
        self._server = await asyncio.start_server(self._serve, sock=listener, limit=_PIECE_BYTES)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for each in self._connections:
            each.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        try:
            if len(self._connections) <= _MOST_CONNECTIONS:
                await _join(reader, writer, self._number)
        except* OSError:
            writer.transport.abort()  # one end is gone, and so the other has to go
        finally:
            writer.close()
            self._connections.remove(task)


async def _join(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int) -> None:
    """Connects both ends until they have said all they had to say, or one is gone."""
    near_reader, near_writer = await asyncio.open_connection(_NEAR, number, limit=_PIECE_BYTES)
    _notice_loss(writer)
    _notice_loss(near_writer)
    with closing(near_writer):
        async with asyncio.TaskGroup() as directions:
            directions.create_task(_pass_on(reader, near_writer))
            directions.create_task(_pass_on(near_reader, writer))


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while piece := await reader.read(_PIECE_BYTES):
        writer.write(piece)
        await writer.drain()
    writer.write_eof()


def _notice_loss(writer: asyncio.StreamWriter) -> None:
    """An end that vanished without a word would otherwise keep its place for ever."""
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _SILENCE_S)
