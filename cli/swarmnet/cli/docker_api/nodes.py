"""The Engine API's /nodes endpoints."""

import asyncio
import time
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.docker_api.gateway import (
    Gateway,
    body_of,
    filters_of,
    gateway_of,
    is_true,
    json_response,
    version_of,
)
from swarmnet.core.docker.filters import select
from swarmnet.core.docker.nodes import CHOICES, FILTERS, named_document, node_document, node_update
from swarmnet.core.identity.hosts import NamedNode, named_node

ROUTES: Final = web.RouteTableDef()
_ROOT_S: Final = 1.0


@ROUTES.get("/nodes")
async def list_nodes(request: web.Request) -> web.Response:
    """List nodes with their trusted root, which `docker swarm ca --rotate` polls to detect completion."""
    filters, gateway = filters_of(request), gateway_of(request)
    found, root = await asyncio.gather(gateway.swarm.ListNodes(control.ListNodesRequest()), _root(gateway))
    return json_response(
        select((node_document(each, root) for each in found.nodes), filters, FILTERS, CHOICES)
    )


async def _root(gateway: Gateway) -> str:
    """Return the swarm's root certificate, cached briefly because waiting clients poll /nodes rapidly."""
    now = time.monotonic()
    if known := [root for root, until in gateway.roots.items() if now < until]:
        return known[0]
    root = (await gateway.swarm.GetCluster(control.GetClusterRequest())).cluster.root_certificate_pem
    gateway.roots.clear()
    gateway.roots[root] = now + _ROOT_S
    return root


@ROUTES.get("/nodes/{ref}")
async def get_node(request: web.Request) -> web.Response:
    swarm, ref = gateway_of(request).swarm, request.match_info["ref"]
    found = await _with_manager(gateway_of(request), ref, await swarm.GetNode(control.GetRequest(ref=ref)))
    cluster = await swarm.GetCluster(control.GetClusterRequest())
    return json_response(named_document(found, cluster.cluster.root_certificate_pem))


async def _with_manager(gateway: Gateway, ref: str, view: control.NodeView) -> NamedNode:
    if not view.node.host_manager_id:
        return NamedNode(view)
    return named_node(ref, view, (await gateway.swarm.ListNodes(control.ListNodesRequest())).nodes)


@ROUTES.post("/nodes/{ref}/update")
async def update_node(request: web.Request) -> web.Response:
    swarm, ref, version = gateway_of(request).swarm, request.match_info["ref"], version_of(request, "node")
    body = await body_of(request)
    current = await swarm.GetNode(control.GetRequest(ref=ref))
    manager = (await _with_manager(gateway_of(request), current.node.hostname, current)).manager
    await swarm.UpdateNode(node_update(ref, version, body, current.node, manager.node if manager else None))
    return web.Response()


@ROUTES.delete("/nodes/{ref}")
async def remove_node(request: web.Request) -> web.Response:
    removal = control.RemoveNodeRequest(ref=request.match_info["ref"], force=is_true(request, "force"))
    await gateway_of(request).swarm.RemoveNode(removal)
    return web.Response()
