"""Shared state and request and response helpers of the Engine API handlers."""

import json
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Final

from aiohttp import web

from swarmnet.cli.docker_api.clients import Clients, client_of
from swarmnet.cli.docker_api.deploys import Deploys
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.client.client import Client
from swarmnet.client.read_only import ReadOnlyClient
from swarmnet.core.docker.filters import Filters, parse_filters
from swarmnet.core.docker.json_fields import parse
from swarmnet.core.errors import InvalidArgument


@dataclass(frozen=True, slots=True)
class Gateway:
    """The handlers' access to the swarm and the local engine, with the little that they remember."""

    swarm: Client
    engine: Engine
    run_dir: str = ""
    """The local run directory if the gateway uses this host's manager, or else empty."""
    read_only: bool = field(kw_only=True)
    network_names: dict[str, str] = field(default_factory=dict)
    """Cache of network names by ID. Names never change, and waiting clients poll five times a second."""
    roots: dict[str, float] = field(default_factory=dict)
    """Cache of the swarm's root certificate, mapped to the entry's expiry time."""
    deploys: Deploys = field(default_factory=Deploys)

    def __post_init__(self) -> None:
        if self.read_only:  # keeps every handler away from secrets
            object.__setattr__(self, "swarm", ReadOnlyClient(self.swarm))


GATEWAY: Final = web.AppKey("gateway", Gateway)
CLIENTS: Final = web.AppKey("clients", Clients)


def gateway_of(request: web.Request) -> Gateway:
    return request.app[GATEWAY]


def revocable_stream(request: web.Request) -> AbstractContextManager[None]:
    """Return a context for a streaming response that raises Unauthenticated if the client is revoked."""
    return request.app[CLIENTS].revocable(client_of(request.transport))


def json_response(body: object, status: int = 200) -> web.Response:
    """Return a JSON response. The content type has no charset, or Go's client would not parse errors."""
    headers = {"Content-Type": "application/json"}
    return web.Response(body=json.dumps(body).encode() + b"\n", status=status, headers=headers)


def error_response(status: int, message: str) -> web.Response:
    return json_response({"message": message}, status)


async def body_of(request: web.Request) -> object:
    return parse(await request.read())


def filters_of(request: web.Request) -> Filters:
    return parse_filters(request.query.get("filters", ""))


def version_of(request: web.Request, what: str) -> int:
    """Return the `version` parameter of an update. Raise InvalidArgument if it is missing or invalid.

    Without a version, an update could overwrite concurrent changes.
    """
    text = request.query.get("version", "")
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 1 << 63):
        raise InvalidArgument(
            f"invalid {what} version '{text}'", hint="Use the Version.Index from the last inspect."
        )
    return int(text)


def is_true(request: web.Request, name: str) -> bool:
    """Report whether a query parameter is true, by the engine's rules."""
    return request.query.get(name, "").strip().lower() not in ("", "0", "no", "false", "none")
