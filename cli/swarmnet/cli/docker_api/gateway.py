"""What every handler works with, and the form of its answers."""

from __future__ import annotations

import json
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Final

from aiohttp import web

from swarmnet.cli.docker_api.clients import Clients, client_of
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.client.client import Client
from swarmnet.client.read_only import ReadOnlyClient
from swarmnet.core.docker.filters import Filters, parse_filters
from swarmnet.core.docker.reading import parse
from swarmnet.core.errors import InvalidArgument


@dataclass(frozen=True, slots=True)
class Gateway:
    """Keeps nothing of the swarm that could change: whatever is asked is asked of the managers."""

    swarm: Client
    engine: Engine
    run_dir: str = ""
    """The folder of this host's daemons, if the managers that are asked are its own; else empty."""
    read_only: bool = False
    worker_dir: str = ""
    """The folder with the socket of this host's worker, whatever managers are asked."""
    network_names: dict[str, str] = field(default_factory=dict)
    """The names by id, as far as somebody asked: they never change, and clients that wait ask five times a
    second."""
    roots: dict[str, float] = field(default_factory=dict)
    """The swarm's root certificate, and until when it need not be asked for again."""

    def __post_init__(self) -> None:
        if self.read_only:  # no handler can then get at a secret
            object.__setattr__(self, "swarm", ReadOnlyClient(self.swarm))


GATEWAY: Final = web.AppKey("gateway", Gateway)
CLIENTS: Final = web.AppKey("clients", Clients)


def gateway_of(request: web.Request) -> Gateway:
    return request.app[GATEWAY]


def following(request: web.Request) -> AbstractContextManager[None]:
    """Goes around an answer without an end: Unauthenticated once the client that gets it is removed."""
    return request.app[CLIENTS].following(client_of(request.transport))


def answer(body: object, status: int = 200) -> web.Response:
    """An answer in JSON. Go's client takes an error for one only if its type is exactly this, without a
    charset."""
    headers = {"Content-Type": "application/json"}
    return web.Response(body=json.dumps(body).encode() + b"\n", status=status, headers=headers)


def refusal(status: int, message: str) -> web.Response:
    return answer({"message": message}, status)


async def body_of(request: web.Request) -> object:
    return parse(await request.read())


def filters_of(request: web.Request) -> Filters:
    return parse_filters(request.query.get("filters", ""))


def version_of(request: web.Request, what: str) -> int:
    """The version that an update is of. InvalidArgument without one: an update would undo what others
    changed."""
    text = request.query.get("version", "")
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 1 << 63):
        raise InvalidArgument(
            f"invalid {what} version '{text}'", hint="It is Version.Index of what was read before."
        )
    return int(text)


def is_true(request: web.Request, name: str) -> bool:
    """Whether a parameter is true, as the engine reads it."""
    return request.query.get(name, "").strip().lower() not in ("", "0", "no", "false", "none")
