"""The Engine API application: routes, API version checks, error responses and common headers.

Every route is served with and without a version prefix: /v1.41/services and /services.
"""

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
from swarmnet.cli.docker_api.engine import PASSED_GATEWAYS
from swarmnet.cli.docker_api.gateway import CLIENTS, GATEWAY, Gateway, error_response, gateway_of
from swarmnet.cli.docker_api.router import Router
from swarmnet.cli.docker_api.tls import TlsProtocol
from swarmnet.core.compat import wording
from swarmnet.core.docker.http_errors import NO_PAGE, NOT_A_MANAGER, status_of, with_docker_commands
from swarmnet.core.docker.read_only import denial_reason
from swarmnet.core.docker.routing import VIA, gateway_ids
from swarmnet.core.docker.versions import NEWEST, split_path, version_error
from swarmnet.core.errors import NotAManager, NotFound, SwarmnetError
from swarmnet.core.limits import MAX_MESSAGE_BYTES

_MODULES: Final = (system, swarm, events, nodes, services, tasks, blobs, networks, containers)


def application(gateway: Gateway, clients: Clients) -> web.Application:
    app = web.Application(middlewares=[_via_middleware, _error_middleware], client_max_size=MAX_MESSAGE_BYTES)
    app[GATEWAY], app[CLIENTS] = gateway, clients
    app.add_routes(_routes())
    app.on_response_prepare.append(_finish_response)
    return app


@asynccontextmanager
async def serving(
    gateway: Gateway, listening: socket, tls: Callable[[], SSLContext] | None
) -> AsyncIterator[None]:
    """Serve the API on a listening socket until the block ends."""
    clients = Clients(gateway.swarm)
    runner = web.AppRunner(application(gateway, clients), access_log=None, handler_cancellation=True)
    await runner.setup()
    assert runner.server is not None
    router = Router(runner.server, gateway.engine, clients)
    protocol_factory = router if tls is None else partial(TlsProtocol, tls, router)
    server = await asyncio.get_running_loop().create_server(protocol_factory, sock=listening)
    if tls is not None:
        router.begin(clients.run())
    try:
        yield
    finally:
        server.close()
        await router.close()
        await runner.cleanup()


def _routes() -> Iterator[web.RouteDef]:
    for resource in _MODULES:
        for route in resource.ROUTES:
            assert isinstance(route, web.RouteDef)
            for prefix in ("", r"/{api:v\d+\.\d+}"):
                yield web.RouteDef(route.method, prefix + route.path, route.handler, route.kwargs)


@web.middleware
async def _via_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    PASSED_GATEWAYS.set(gateway_ids(request.headers.getall(VIA, ())))
    return await handler(request)


@web.middleware
async def _error_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    version, _ = split_path(request.path)
    if version is not None and (why := version_error(version, NEWEST)):
        return error_response(400, why)
    if gateway_of(request).read_only and (why := denial_reason(request.method, request.path)):
        return error_response(403, why)
    try:
        return await handler(request)
    except SwarmnetError as error:
        return error_response(status_of(error), _error_message(request, error))
    except web.HTTPRequestEntityTooLarge:
        return error_response(413, f"the request is larger than {MAX_MESSAGE_BYTES} bytes")
    except web.HTTPException as error:
        return error_response(404 if error.status == 405 else error.status, NO_PAGE)


def _error_message(request: web.Request, error: SwarmnetError) -> str:
    """Return the error's message, in the engine's wording where clients match on it."""
    if isinstance(error, NotAManager):
        return NOT_A_MANAGER
    ref = request.match_info.get("ref")
    # otherwise an object in the body is missing
    if isinstance(error, NotFound) and ref and wording.is_missing(error, ref):
        resource = split_path(request.path)[1].split("/")[1].removesuffix("s")
        return f"{resource} {ref} not found"
    return with_docker_commands(str(error))


async def _finish_response(request: web.Request, response: web.StreamResponse) -> None:
    """Add Docker's standard response headers, and close the connection afterwards.

    The client's next request may be one to pass through to the Docker engine.
    """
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
