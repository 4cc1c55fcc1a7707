"""What clients ask first: is somebody there, of which version, and in which swarm."""

from __future__ import annotations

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
from swarmnet.cli.docker_api.gateway import Gateway, answer, gateway_of
from swarmnet.core.docker.cluster import (
    engineless_info,
    no_swarm_info,
    swarm_info,
    version_document,
    worker_info,
)
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import SwarmnetError, Unavailable

ROUTES: Final = web.RouteTableDef()
_FRESH: Final = {"Cache-Control": "no-cache, no-store, must-revalidate", "Pragma": "no-cache"}
_TIMEOUT_S: Final = 3.0
"""How long managers have time to answer, as they may be electing a leader. Nobody waits longer to hear that
there is none."""


@ROUTES.get("/_ping")
async def ping(request: web.Request) -> web.Response:
    """Asks no manager: clients do this before each of their own questions. They take over the version."""
    api, builder = await gateway_of(request).engine.greeting()
    headers = {"Api-Version": str(api), "Swarm": "active/manager", **_FRESH}
    if builder:
        headers["Builder-Version"] = builder
    return web.Response(text="OK", headers=headers)


@ROUTES.get("/version")
async def show_version(request: web.Request) -> web.Response:
    host, engine = os.uname(), gateway_of(request).engine
    (api, _), theirs = await engine.greeting(), await _of_engine(engine, "/version")
    return answer(version_document(theirs, api, host.release, host.machine, version("swarmnet")))


@ROUTES.get("/info")
async def info(request: web.Request) -> web.Response:
    host, gateway = os.uname(), gateway_of(request)
    engine_info = await _of_engine(gateway.engine, "/info") or engineless_info(
        host.nodename, host.release, host.machine, version("swarmnet")
    )
    return answer(engine_info | {"Swarm": await _swarm(gateway)})


@ROUTES.get("/distribution/{image:host(:latest)?}/json")
async def find_image(request: web.Request) -> web.Response:
    """Clients want an image's digest before they make a service: a host's own files have none."""
    return answer({"Descriptor": {"mediaType": "", "digest": "", "size": 0}, "Platforms": []})


async def _of_engine(engine: Engine, path: str) -> Document | None:
    try:
        reply = await engine.ask("GET", path)
    except Unavailable:
        return None
    return reply.document if reply.status == HTTPStatus.OK else None


async def _swarm(gateway: Gateway) -> Document:
    """The swarm's part of `info`; without a swarm to see, the reason: the rest of `info` is true all the
    same."""
    try:
        if (worker := await asyncio.to_thread(_only_worker, gateway.run_dir)) is not None:
            return worker_info(worker)
        cluster, nodes = await asyncio.gather(
            gateway.swarm.GetCluster(control.GetClusterRequest(), timeout_s=_TIMEOUT_S),
            gateway.swarm.ListNodes(control.ListNodesRequest(), timeout_s=_TIMEOUT_S),
        )
    except SwarmnetError as error:
        return no_swarm_info(error)
    return swarm_info(cluster.cluster, nodes.nodes)


def _only_worker(run_dir: str) -> local.LocalInfo | None:
    """What this host's worker says of itself, if the host has no manager that could be asked."""
    if not run_dir or running_daemons(run_dir) != ["worker"]:
        return None
    return find_daemon(run_dir, "worker").call(lambda daemon: daemon.GetInfo, local.GetInfoRequest())
