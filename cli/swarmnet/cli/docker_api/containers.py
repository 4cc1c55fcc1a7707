"""The Engine API's /containers/create: forwarded to the engine, with support for swarm networks."""

import asyncio
import json
from http import HTTPStatus
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.gateway import Gateway, body_of, gateway_of
from swarmnet.core.docker.containers import container_network_error, for_engine, networks_of
from swarmnet.core.docker.networks import MIRROR_LABEL
from swarmnet.core.errors import NotAManager, NotFound, Unavailable

ROUTES: Final = web.RouteTableDef()
_MIRROR_POLLS: Final = 60
_MIRROR_POLL_S: Final = 0.1


@ROUTES.post("/containers/create")
async def create_container(request: web.Request) -> web.Response:
    gateway, body = gateway_of(request), await body_of(request)
    names = {}
    for ref in networks_of(body):
        if (network := await swarm_network(gateway, ref)) is not None:
            await require_mirror(gateway, network, body)
            names[ref] = network.name
    if not names:
        return await gateway.engine.relay(request)
    document = for_engine(body, names, request.query.get("name", ""))
    return await gateway.engine.relay(request, json.dumps(document).encode())


async def swarm_network(gateway: Gateway, ref: str) -> types.Network | None:
    """Return the swarm network named `ref`, unless the engine has its own network of that name.

    Also return None if no manager is reachable, so that the host can still run containers.
    """
    if await gateway.engine.has_network(ref):
        return None
    try:
        return await gateway.swarm.GetNetwork(control.GetRequest(ref=ref))
    except NotAManager, NotFound, Unavailable:
        return None


async def require_mirror(gateway: Gateway, network: types.Network, body: object = None) -> None:
    """Raise unless the engine's containers can join a network. Wait for the worker to list a new one."""
    for _ in range(_MIRROR_POLLS if network.attachable else 0):
        reply = await gateway.engine.ask("GET", f"/networks/{network.name}")
        labels = reply.document.get("Labels") if reply.status == HTTPStatus.OK else None
        if labels and labels.get(MIRROR_LABEL) == network.meta.id:
            return
        await asyncio.sleep(_MIRROR_POLL_S)
    raise container_network_error(network, body)
