"""The routes together, and what is the same for all: versions, errors, headers.

Paths begin with the version that the client speaks, or not: /v1.41/services, /services.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from functools import partial
from socket import socket
from ssl import SSLContext
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmnet.cli.docker_api import blobs, containers, events, networks, nodes, services, swarm, system, tasks
from swarmnet.cli.docker_api.clients import Clients
from swarmnet.cli.docker_api.gateway import CLIENTS, GATEWAY, Gateway, gateway_of, refusal
from swarmnet.cli.docker_api.router import Doors
from swarmnet.cli.docker_api.tls import Secured
from swarmnet.core.docker.read_only import forbidden
from swarmnet.core.docker.refusals import NO_PAGE, NOT_A_MANAGER, in_dockers_words, status_of
from swarmnet.core.docker.versions import NEWEST, complaint, split_path
from swarmnet.core.errors import NotAManager, NotFound, SwarmnetError
from swarmnet.core.limits import MAX_MESSAGE_BYTES

_NOUNS: Final = (system, swarm, events, nodes, services, tasks, blobs, networks, containers)


def application(gateway: Gateway, clients: Clients) -> web.Application:
    app = web.Application(middlewares=[_refusals], client_max_size=MAX_MESSAGE_BYTES)
    app[GATEWAY], app[CLIENTS] = gateway, clients
    app.add_routes(_routes())
    app.on_response_prepare.append(_complete)
    return app


@asynccontextmanager
async def serving(
    gateway: Gateway, listening: socket, tls: Callable[[], SSLContext] | None = None
) -> AsyncIterator[None]:
    """Answers on a socket that listens already, until the block ends."""
    clients = Clients(gateway.swarm)
    runner = web.AppRunner(application(gateway, clients), access_log=None, handler_cancellation=True)
    await runner.setup()
    assert runner.server is not None
    doors = Doors(runner.server, gateway.engine, clients)
    entrance = doors if tls is None else partial(Secured, tls, doors)
    server = await asyncio.get_running_loop().create_server(entrance, sock=listening)
    if tls is not None:
        doors.begin(clients.run())
    try:
        yield
    finally:
        server.close()
        await doors.close()
        await runner.cleanup()


def _routes() -> Iterator[web.RouteDef]:
    for noun in _NOUNS:
        for route in noun.ROUTES:
            assert isinstance(route, web.RouteDef)
            for prefix in ("", r"/{api:v\d+\.\d+}"):
                yield web.RouteDef(route.method, prefix + route.path, route.handler, route.kwargs)


@web.middleware
async def _refusals(request: web.Request, handler: Handler) -> web.StreamResponse:
    asked, _ = split_path(request.path)
    if asked is not None and (why := complaint(asked, NEWEST)):
        return refusal(400, why)
    if gateway_of(request).read_only and (why := forbidden(request.method, request.path)):
        return refusal(403, why)
    try:
        return await handler(request)
    except SwarmnetError as error:
        return refusal(status_of(error), _sentence(request, error))
    except web.HTTPRequestEntityTooLarge:
        return refusal(413, f"the request is larger than {MAX_MESSAGE_BYTES} bytes")
    except web.HTTPException as error:
        return refusal(404 if error.status == 405 else error.status, NO_PAGE)


def _sentence(request: web.Request, error: SwarmnetError) -> str:
    """The error, in the engine's words where clients look for them."""
    if isinstance(error, NotAManager):
        return NOT_A_MANAGER
    ref = request.match_info.get("ref")
    if isinstance(error, NotFound) and ref and ref in error.message:  # else it is about what the body names
        noun = split_path(request.path)[1].split("/")[1].removesuffix("s")
        return f"{noun} {ref} not found"
    return in_dockers_words(str(error))


async def _complete(request: web.Request, response: web.StreamResponse) -> None:
    """Adds the engine's headers, and ends the connection: the next request may be for somebody else."""
    response.headers.setdefault("Api-Version", str(NEWEST))
    response.headers.update(
        {
            "Docker-Experimental": "false",
            "Ostype": "linux",
            "Server": "swarmnet",
            "Connection": "close",
        }
    )
    response.force_close()
