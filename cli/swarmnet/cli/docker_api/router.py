"""Routing of each connection, by its one request's head, to swarmnet's handlers or to the engine.

Connections to the engine are proxied byte for byte, including half-closes, so `docker exec`, `attach` and
`build` need no special handling.
"""

import asyncio
import json
from collections.abc import Callable, Coroutine
from http import HTTPStatus
from typing import Any, Final

from swarmnet.cli.docker_api.clients import Clients, Peer, client_of, subject_values
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.client.lockout import CLIENT_ROLE
from swarmnet.core.docker.http_errors import status_of, with_docker_commands
from swarmnet.core.docker.routing import MAX_HEAD_BYTES, Head, read_head
from swarmnet.core.docker.streams import stream_error_trailer
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unauthenticated
from swarmnet.host.aio.jobs import Jobs

_PIECE_BYTES: Final = 1 << 16
_ROLES: Final = "swarmnet-"
_TIMEOUT_S: Final = 60.0
"""Maximum time to wait for the request head."""


class Router:
    """An asyncio protocol factory that routes Docker API connections to swarmnet or to the Docker engine.

    `handlers` creates the aiohttp protocol that serves swarmnet's routes.
    """

    def __init__(self, handlers: Callable[[], asyncio.Protocol], engine: Engine, clients: Clients) -> None:
        self.handlers = handlers
        self.engine = engine
        self.clients = clients
        self._tasks = Jobs()

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self)

    def proxy(self, transport: asyncio.Transport, prefix: bytes) -> None:
        self.begin(_proxy(transport, prefix, self))

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background until it ends or the router is closed."""
        self._tasks.start(work)

    async def close(self) -> None:
        await self._tasks.cancel()


class _Connection(asyncio.Protocol):
    def __init__(self, router: Router) -> None:
        self._router = router
        self._buffer = b""
        self._client: Peer | None = None
        self._is_lost = False
        self._transport: asyncio.Transport | None = None
        self._timeout: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._timeout = asyncio.get_running_loop().call_later(_TIMEOUT_S, transport.abort)
        certificate = transport.get_extra_info("peercert")
        if not _is_allowed(certificate):
            transport.abort()
        self._client = client_of(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._cancel_timeout()

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        self._buffer += data
        try:
            head = read_head(self._buffer, self._router.engine.gateway_id)
        except ValueError as error:
            self._cancel_timeout()
            refuse(self._transport, InvalidArgument(str(error)))
            return
        if head is None:
            return
        self._cancel_timeout()
        if self._client is not None:
            self._transport.pause_reading()
            self._router.begin(self._authorize(self._transport, head, self._client))
        else:
            self._route(self._transport, head)

    async def _authorize(self, transport: asyncio.Transport, head: Head, client: Peer) -> None:
        """Check the client's certificate with the managers, and then route or refuse the connection."""
        try:
            await self._router.clients.check(client)
        except SwarmnetError as error:
            refuse(transport, error)
            return
        if not self._is_lost:
            transport.resume_reading()  # further data goes to the next protocol
            self._route(transport, head)

    def _route(self, transport: asyncio.Transport, head: Head) -> None:
        if head.has_looped:
            refuse(transport, self._router.engine.loop_error(), HTTPStatus.LOOP_DETECTED)
            return
        if not head.for_swarmnet:
            transport.pause_reading()
            self._router.proxy(transport, head.forwarded)
            return
        handler = self._router.handlers()
        transport.set_protocol(handler)
        handler.connection_made(transport)
        handler.data_received(self._buffer)

    def _cancel_timeout(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()


def _is_allowed(certificate: dict[str, Any] | None) -> bool:
    """Report whether the certificate may use this API. Node certificates of the swarm's CA may not."""
    units = subject_values(certificate, "organizationalUnitName")
    return all(unit == CLIENT_ROLE or not unit.startswith(_ROLES) for unit in units)


async def _proxy(transport: asyncio.Transport, prefix: bytes, router: Router) -> None:
    loop = asyncio.get_running_loop()
    try:
        from_engine, to_engine = await router.engine.connect()
    except SwarmnetError as error:
        refuse(transport, error)
        return
    from_client = asyncio.StreamReader(limit=_PIECE_BYTES, loop=loop)
    protocol = asyncio.StreamReaderProtocol(from_client, loop=loop)
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    to_client = asyncio.StreamWriter(transport, protocol, from_client, loop)
    to_engine.write(prefix)
    transport.resume_reading()
    upload, response_prefix = asyncio.create_task(_copy(from_client, to_engine)), bytearray()
    try:
        with router.clients.revocable(client_of(transport)):
            await _copy(
                from_engine, to_client, response_prefix
            )  # the connection ends when the engine's response does
    except Unauthenticated as error:
        if response_prefix:
            to_client.write(stream_error_trailer(bytes(response_prefix), with_docker_commands(str(error))))
        else:
            refuse(transport, error)
    finally:
        upload.cancel()
        to_engine.close()
        to_client.close()


async def _copy(
    source: asyncio.StreamReader, to: asyncio.StreamWriter, prefix: bytearray | None = None
) -> None:
    """Copy data from `source` to `to`, then forward the EOF. `prefix` collects the first bytes.

    `docker exec -i` and `docker load` close their input and then wait for the response.
    """
    try:
        while data := await source.read(_PIECE_BYTES):
            if prefix is not None and len(prefix) < MAX_HEAD_BYTES:
                prefix += data
            to.write(data)
            await to.drain()
        if to.can_write_eof():
            to.write_eof()
    except OSError:  # one side is gone; close the other, which might never notice
        to.close()


def refuse(transport: asyncio.Transport, error: SwarmnetError, status: int | None = None) -> None:
    """Write an HTTP error response directly to the transport, and close it."""
    body = json.dumps({"message": with_docker_commands(str(error))}).encode() + b"\n"
    head = (
        f"HTTP/1.1 {status or status_of(error)} Refused\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    transport.write(head.encode() + body)
    transport.close()
