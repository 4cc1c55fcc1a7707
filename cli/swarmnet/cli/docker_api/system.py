"""The Engine API's /_ping, /version, /info and /distribution endpoints."""

import asyncio
import os
from http import HTTPStatus
from importlib.metadata import version
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.cli.connection.daemons import find_daemon, running_daemons
from swarmnet.cli.docker_api.engine import Engine
from swarmnet.cli.docker_api.gateway import Gateway, gateway_of, json_response
from swarmnet.core.docker.cluster import (
    engineless_info,
    swarm_info,
    swarm_info_for_error,
    version_document,
    worker_info,
)
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import SwarmnetError, Unavailable

ROUTES: Final = web.RouteTableDef()
_NO_CACHE: Final = {"Cache-Control": "no-cache, no-store, must-revalidate", "Pragma": "no-cache"}
_TIMEOUT_S: Final = 3.0
"""Timeout of /info for the managers, which may be electing a leader."""


@ROUTES.get("/_ping")
async def ping(request: web.Request) -> web.Response:
    """Respond without contacting a manager. Clients ping before every command to get the API version."""
    gateway_of(request).deploys.end(request)
    api, builder = await gateway_of(request).engine.negotiate()
    headers = {"Api-Version": str(api), "Swarm": "active/manager", **_NO_CACHE}
    if builder:
        headers["Builder-Version"] = builder
    return web.Response(text="OK", headers=headers)


@ROUTES.get("/version")
async def show_version(request: web.Request) -> web.Response:
    host, engine = os.uname(), gateway_of(request).engine
    (api, _), engine_version = await engine.negotiate(), await _get_from_engine(engine, "/version")
    return json_response(
        version_document(engine_version, api, host.release, host.machine, version("swarmnet"))
    )


@ROUTES.get("/info")
async def info(request: web.Request) -> web.Response:
    host, gateway = os.uname(), gateway_of(request)
    engine_info = await _get_from_engine(gateway.engine, "/info") or engineless_info(
        host.nodename, host.release, host.machine, version("swarmnet")
    )
    return json_response(engine_info | {"Swarm": await _swarm(gateway)})


@ROUTES.get("/distribution/{image:.+}/json")
async def find_image(request: web.Request) -> web.Response:
    """Look up a tag with the engine, as clients do before they deploy. The `host` image has no digest."""
    gateway, image = gateway_of(request), request.match_info["image"]
    gateway.deploys.note_lookup(request, image)
    if image not in ("host", "host:latest"):
        return await gateway.engine.relay(request)
    return json_response({"Descriptor": {"mediaType": "", "digest": "", "size": 0}, "Platforms": []})


async def _get_from_engine(engine: Engine, path: str) -> Document | None:
    try:
        reply = await engine.ask("GET", path)
    except Unavailable:
        return None
    return reply.document if reply.status == HTTPStatus.OK else None


async def _swarm(gateway: Gateway) -> Document:
    """Return the Swarm section of /info. Errors go into the section, so that /info still works."""
    try:
        if (worker := await asyncio.to_thread(_only_worker, gateway.run_dir)) is not None:
            return worker_info(worker)
        cluster, nodes = await asyncio.gather(
            gateway.swarm.GetCluster(control.GetClusterRequest(), timeout_s=_TIMEOUT_S),
            gateway.swarm.ListNodes(control.ListNodesRequest(), timeout_s=_TIMEOUT_S),
        )
    except SwarmnetError as error:
        return swarm_info_for_error(error)
    return swarm_info(cluster.cluster, nodes.nodes)


def _only_worker(run_dir: str) -> local.LocalInfo | None:
    """Return the local worker's info if this host runs a worker and no manager, or else None."""
    if not run_dir or running_daemons(run_dir) != ["worker"]:
        return None
    return find_daemon(run_dir, "worker").call(lambda daemon: daemon.GetInfo, local.GetInfoRequest())
