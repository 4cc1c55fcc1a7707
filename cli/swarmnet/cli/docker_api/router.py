"""Each connection has one request. Its head says whose that is, and who gets the connection.

So whatever `docker exec`, `attach` and `build` make of a connection needs no code here: bytes go both ways,
and the end of each way is passed on by itself.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from typing import Any, Final

from swarmnet.cli.connection.credentials import CLIENT_ROLE
from swarmnet.cli.docker_api.clients import Clients, Peer, client_of, said_of
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.core.docker.refusals import in_dockers_words, status_of
from swarmnet.core.docker.routing import MAX_HEAD_BYTES, Head, read_head
from swarmnet.core.docker.streams import last_words
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unauthenticated

_PIECE_BYTES: Final = 1 << 16
_ROLES: Final = "swarmnet-"
_TIMEOUT_S: Final = 60.0
"""The longest wait for the head of a request."""


class Doors:
    """Makes a protocol for each connection; event loop only. `handlers` makes aiohttp's."""

    def __init__(self, handlers: Callable[[], asyncio.Protocol], engine: Engine, clients: Clients) -> None:
        self.handlers = handlers
        self.engine = engine
        self.clients = clients
        self._under_way: set[asyncio.Task[None]] = set()

    def __call__(self) -> asyncio.Protocol:
        return _Door(self)

    def hand_on(self, transport: asyncio.Transport, begun: bytes) -> None:
        self.begin(_hand_on(transport, begun, self))

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Starts work that ends by itself, or when the doors close."""
        task = asyncio.get_running_loop().create_task(work)
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)

    async def close(self) -> None:
        for task in self._under_way:
            task.cancel()
        await asyncio.gather(*self._under_way, return_exceptions=True)


class _Door(asyncio.Protocol):
    def __init__(self, doors: Doors) -> None:
        self._doors = doors
        self._read = b""
        self._client: Peer | None = None
        self._is_lost = False
        self._transport: asyncio.Transport | None = None
        self._waiting: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._waiting = asyncio.get_running_loop().call_later(_TIMEOUT_S, transport.abort)
        certificate = transport.get_extra_info("peercert")
        if not _may_enter(certificate):
            transport.abort()
        self._client = client_of(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._is_read()

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        self._read += data
        try:
            head = read_head(self._read)
        except ValueError as error:
            self._is_read()
            refuse(self._transport, InvalidArgument(str(error)))
            return
        if head is None:
            return
        self._is_read()
        if self._client is not None:
            self._transport.pause_reading()
            self._doors.begin(self._ask(self._transport, head, self._client))
        else:
            self._enter(self._transport, head)

    async def _ask(self, transport: asyncio.Transport, head: Head, client: Peer) -> None:
        """Ask the managers whether they accept the certificate."""
        try:
            await self._doors.clients.check(client)
        except SwarmnetError as error:
            refuse(transport, error)
            return
        if not self._is_lost:
            transport.resume_reading()  # what comes goes to whoever gets the connection now
            self._enter(transport, head)

    def _enter(self, transport: asyncio.Transport, head: Head) -> None:
        if not head.is_ours:
            transport.pause_reading()
            self._doors.hand_on(transport, head.passed_on)
            return
        handler = self._doors.handlers()
        transport.set_protocol(handler)
        handler.connection_made(transport)
        handler.data_received(self._read)

    def _is_read(self) -> None:
        if self._waiting is not None:
            self._waiting.cancel()


def _may_enter(certificate: dict[str, Any] | None) -> bool:
    """Whether this may be a client: where the swarm's own root vouches for clients, certificates of nodes say
    so and are refused."""
    units = said_of(certificate, "organizationalUnitName")
    return all(unit == CLIENT_ROLE or not unit.startswith(_ROLES) for unit in units)


async def _hand_on(transport: asyncio.Transport, begun: bytes, doors: Doors) -> None:
    loop = asyncio.get_running_loop()
    try:
        from_engine, to_engine = await doors.engine.connect()
    except SwarmnetError as error:
        refuse(transport, error)
        return
    from_client = asyncio.StreamReader(limit=_PIECE_BYTES, loop=loop)
    protocol = asyncio.StreamReaderProtocol(from_client, loop=loop)
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    to_client = asyncio.StreamWriter(transport, protocol, from_client, loop)
    to_engine.write(begun)
    transport.resume_reading()
    asking, said = asyncio.create_task(_pass(from_client, to_engine)), bytearray()
    try:
        with doors.clients.following(client_of(transport)):
            await _pass(from_engine, to_client, said)  # the engine has the last word
    except Unauthenticated as error:
        if said:
            to_client.write(last_words(bytes(said), in_dockers_words(str(error))))
        else:
            refuse(transport, error)
    finally:
        asking.cancel()
        to_engine.close()
        to_client.close()


async def _pass(
    source: asyncio.StreamReader, to: asyncio.StreamWriter, begun: bytearray | None = None
) -> None:
    """Passes on what comes, and then its end: `docker exec -i` and `docker load` end their input, and wait
    for the answer. `begun` gets what is said first."""
    try:
        while data := await source.read(_PIECE_BYTES):
            if begun is not None and len(begun) < MAX_HEAD_BYTES:
                begun += data
            to.write(data)
            await to.drain()
        if to.can_write_eof():
            to.write_eof()
    except OSError:  # one side is gone: the other one may be silent for ever, and never notice
        to.close()


def refuse(transport: asyncio.Transport, error: SwarmnetError) -> None:
    """An answer without aiohttp, which never saw the request."""
    body = json.dumps({"message": in_dockers_words(str(error))}).encode() + b"\n"
    head = (
        f"HTTP/1.1 {status_of(error)} Refused\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    transport.write(head.encode() + body)
    transport.close()
