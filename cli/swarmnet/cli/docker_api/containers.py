"""The Engine API's /containers/create: forwarded to the engine, with support for swarm networks."""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.daemons import find_daemon, running_daemons
from swarmnet.cli.docker_api.gateway import Gateway, body_of, gateway_of, json_response
from swarmnet.core.docker.containers import container_network_error, networks_of
from swarmnet.core.docker.engine_attachments import TASK_LABEL, AttachedContainerRequest
from swarmnet.core.errors import FailedPrecondition, NotAManager, NotFound, Unavailable

ROUTES: Final = web.RouteTableDef()


@ROUTES.post("/containers/create")
async def create_container(request: web.Request) -> web.Response:
    gateway, body = gateway_of(request), await body_of(request)
    for name in networks_of(body):
        if (network := await swarm_network(gateway, name)) is not None:
            if not network.attachable or not _has_worker(gateway):
                raise container_network_error(network, body)
            asked = AttachedContainerRequest(body, network.name, request.query.get("name", ""))
            return await _create_on(request, network, asked)
    return await gateway.engine.relay(request)


async def swarm_network(gateway: Gateway, ref: str) -> types.Network | None:
    """Return the swarm network named `ref`, unless the engine has its own network of that name.

    Also return None if no manager is reachable, so that the host can still run containers.
    """
    if await gateway.engine.has_network(ref):
        return None
    try:
        return await gateway.swarm.GetNetwork(control.GetRequest(ref=ref))
    except (NotAManager, NotFound, Unavailable):
        return None


def _has_worker(gateway: Gateway) -> bool:
    return bool(gateway.worker_dir) and "worker" in running_daemons(gateway.worker_dir)


async def _create_on(
    request: web.Request, network: types.Network, asked: AttachedContainerRequest
) -> web.Response:
    """Create a container on a swarm network, through an attachment that the local worker removes with it."""
    gateway = gateway_of(request)
    wanted = local.MakePlaceRequest(network=network.meta.id, name=asked.hostname)
    daemon = find_daemon(gateway.worker_dir, "worker")
    try:
        place = (await asyncio.to_thread(daemon.make_place, wanted)).task_id
    except NotAManager:  # 0.1.0 workers lack this call
        raise container_network_error(network, await body_of(request)) from None
    holder = await _holder(gateway, place)
    body = json.dumps(asked.rewritten(place, holder)).encode()
    response = await gateway.engine.relay(request, body)
    if response.status != HTTPStatus.CREATED:  # for example, the client must pull the image first
        await gateway.engine.ask("DELETE", f"/containers/{holder}", {"force": "1"})
        return response
    document = json.loads(response.text or "{}")
    warnings = [*(document.get("Warnings") or ()), *asked.warnings()]
    return json_response(document | {"Warnings": warnings}, response.status)


async def _holder(gateway: Gateway, task_id: str) -> str:
    """Return the ID of the placeholder container whose network namespace the new container joins."""
    filters = json.dumps({"label": [f"{TASK_LABEL}={task_id}"]})
    containers = (await gateway.engine.ask("GET", "/containers/json", {"filters": filters})).document
    if not containers:
        raise FailedPrecondition(
            "swarmnet-worker and `swarmnet docker-api` use different Docker engines",
            hint="Give the same socket to swarmnet-worker --docker-host and swarmnet docker-api --engine.",
        )
    return str(containers[0]["Id"])
