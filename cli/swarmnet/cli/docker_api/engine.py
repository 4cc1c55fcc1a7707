"""A client of the local Docker engine, for single requests and for proxied connections."""

import asyncio
import json
import os
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, UnixConnector, web

from swarmnet.core.docker.networks import is_engine_local
from swarmnet.core.docker.routing import VIA
from swarmnet.core.docker.versions import NEWEST, Version, parse_version
from swarmnet.core.errors import Unavailable

_TIMEOUT: Final = ClientTimeout(total=60, sock_connect=5)
_NO_TIMEOUT: Final = ClientTimeout(sock_connect=5)
_PING: Final = ClientTimeout(total=3)
_STOPPED: Final = "Start the engine. Services, networks, secrets, configs and stacks work without one."
_WITHOUT: Final = (
    "Containers, images and volumes are not supported without one; services, networks, secrets, configs and "
    "stacks are."
)
"""Hint for a host without an engine. It must contain `not supported`: only then does `docker inspect NAME` go
on from containers to services.
"""
_HOP_BY_HOP_HEADERS: Final = ("Host", "Connection", "Content-Length", "Transfer-Encoding", "Expect")
PASSED_GATEWAYS: Final[ContextVar[tuple[str, ...]]] = ContextVar("passed_gateways", default=())
"""The gateways that the request being handled has passed. Requests on its behalf name them too."""


class Reply(NamedTuple):
    """A response of the engine. `document` is the JSON body, or None if the body is empty."""

    status: int
    document: Any


class PingResult(NamedTuple):
    """The result of pinging the engine.

    `api` is the highest API version that both the engine and swarmnet support. `builder` is "2" if `docker
    build` should use BuildKit, or empty if the client decides.
    """

    api: Version
    builder: str = ""


class Engine:
    """The Docker engine at the socket `path`, or no engine if `path` is empty. Connects for each request."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.gateway_id = secrets.token_hex(8)

    def loop_error(self) -> Unavailable:
        return Unavailable(
            f"`swarmnet docker-api` received its own request: its engine socket {self.path} leads back to it",
            hint="Remove the link, mount or second gateway at that path, or restart docker-api with --engine "
            "set to the Docker engine's own socket, or to '' for none.",
        )

    def unavailable_error(self) -> Unavailable:
        where = f"none responds at {self.path}" if self.path else "none is configured"
        return Unavailable(
            f"this needs a Docker engine on the host of `swarmnet docker-api`, and {where}",
            hint=_STOPPED if self.path and os.path.exists(self.path) else _WITHOUT,
        )

    async def negotiate(self) -> PingResult:
        """Ask the Docker engine for its API version and builder. Return swarmnet's defaults if it is down."""
        try:
            async with self._request("GET", "/_ping", timeout=_PING) as found:
                headers = found.headers
                version = parse_version(headers.get("Api-Version", ""))
                return PingResult(common_version(version), headers.get("Builder-Version", ""))
        except Unavailable:
            return PingResult(NEWEST)

    async def ask(
        self, method: str, path: str, query: Mapping[str, str] | None = None, document: object = None
    ) -> Reply:
        """Send a JSON request and return the response. Raise Unavailable if the engine does not respond."""
        async with self._request(method, path, params=query, json=document, timeout=_TIMEOUT) as response:
            raw = await response.read()
            try:
                return Reply(response.status, json.loads(raw) if raw.strip() else None)
            except ValueError:
                raise Unavailable(f"the Docker engine at {self.path} sent invalid JSON") from None

    async def has_network(self, ref: str) -> bool:
        """Report whether the engine has a local network with this name or ID. False if it is down."""
        try:
            reply = await self.ask("GET", f"/networks/{quote(ref, safe='')}")
        except Unavailable:
            return False
        return reply.status == HTTPStatus.OK and is_engine_local(reply.document)

    async def relay(self, request: web.Request, body: bytes | None = None) -> web.Response:
        """Forward a request to the engine, optionally with another body, and return its response.

        Raise Unavailable if the engine does not respond.
        """
        headers = {name: value for name, value in request.headers.items() if name not in _HOP_BY_HOP_HEADERS}
        body = await request.read() if body is None else body
        pending = self._request(
            request.method, request.path_qs, data=body, headers=headers, timeout=_NO_TIMEOUT
        )
        async with pending as reply:
            kind = {"Content-Type": reply.headers["Content-Type"]} if "Content-Type" in reply.headers else {}
            return web.Response(status=reply.status, body=await reply.read(), headers=kind)

    async def lines(self, path: str, query: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Yield the lines of a streaming response. Raise Unavailable if the engine does not respond."""
        async with self._request("GET", path, params=query, timeout=_NO_TIMEOUT) as found:
            async for line in found.content:
                yield line

    @asynccontextmanager
    async def _request(self, method: str, path: str, **options: Any) -> AsyncIterator[ClientResponse]:
        if not self.path:
            raise self.unavailable_error()
        via = ", ".join((*PASSED_GATEWAYS.get(), self.gateway_id))
        options["headers"] = {**options.get("headers", {}), VIA: via}
        try:
            async with (
                ClientSession(connector=UnixConnector(self.path)) as session,
                session.request(method, f"http://docker{path}", **options) as response,
            ):
                if response.status == HTTPStatus.LOOP_DETECTED:
                    raise self.loop_error()
                yield response
        except ClientError, TimeoutError, OSError:
            raise self.unavailable_error() from None

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a raw connection to the engine. Raise Unavailable if that fails."""
        if not self.path:
            raise self.unavailable_error()
        try:
            return await asyncio.open_unix_connection(self.path)
        except OSError:
            raise self.unavailable_error() from None


def common_version(engine: Version | None) -> Version:
    """Return the highest Docker API version that both swarmnet and the engine support."""
    return min(NEWEST, engine) if engine is not None else NEWEST
