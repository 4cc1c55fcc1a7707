"""The Engine API's /networks endpoints, covering both swarm and local networks."""

import asyncio
import time
from http import HTTPStatus
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.containers import require_mirror
from swarmnet.cli.docker_api.gateway import Gateway, body_of, filters_of, gateway_of, is_true, json_response
from swarmnet.core.docker.filters import select
from swarmnet.core.docker.http_errors import not_found
from swarmnet.core.docker.networks import (
    BUILT_IN,
    CHOICES,
    containers_document,
    is_engine_local,
    is_local,
    local_network_error,
    network_document,
    network_filters,
    network_request,
    prunable,
    services_document,
)
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InUse, NotAManager, NotFound, Unavailable
from swarmnet.core.limits import NETWORK_REMOVAL_TIMEOUT_S
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.rule_warnings import network_warnings

ROUTES: Final = web.RouteTableDef()


@ROUTES.get("/networks")
async def list_networks(request: web.Request) -> web.Response:
    """List the swarm's and the engine's networks. If no manager is reachable, list only the engine's."""
    filters, gateway = filters_of(request), gateway_of(request)
    select((), filters, network_filters(()), CHOICES)  # validate them outside a swarm too
    local = await _local(gateway, request)
    try:
        networks = (await gateway.swarm.ListNetworks(control.ListRequest())).networks
    except NotAManager, Unavailable:
        if local is None:
            raise
        return json_response(local)
    predicates = network_filters(await _used_networks(gateway) if "dangling" in filters else ())
    return json_response(
        select(map(network_document, networks), filters, predicates, CHOICES) + (local or [])
    )


async def _local(gateway: Gateway, request: web.Request) -> list[Document] | None:
    """Return the engine's networks that match the request, or None if the engine does not list them."""
    try:
        reply = await gateway.engine.ask("GET", "/networks", request.query)
    except Unavailable:
        return None
    return list(filter(is_engine_local, reply.document or ())) if reply.status == HTTPStatus.OK else None


async def _used_networks(gateway: Gateway) -> set[str]:
    """Return the IDs of the networks that have a service, a task or an attached container."""
    services, tasks = await asyncio.gather(_services(gateway), _tasks(gateway))
    attached = {on.network_id for task in tasks if is_on_node(task) for on in task.attachments}
    return attached.union(*(each.spec.networks for each in services))


async def _services(gateway: Gateway) -> list[types.Service]:
    return [each.service for each in (await gateway.swarm.ListServices(control.ListRequest())).services]


async def _tasks(gateway: Gateway) -> list[types.Task]:
    return list((await gateway.swarm.ListTasks(control.ListTasksRequest())).tasks)


@ROUTES.get("/networks/{ref}")
async def get_network(request: web.Request) -> web.Response:
    gateway, ref = gateway_of(request), request.match_info["ref"]
    scope = request.query.get("scope", "")
    if scope not in ("", "swarm"):
        if not await gateway.engine.has_network(ref):
            raise not_found("network", ref)
        return await _relay(request, ref)
    if (network := await _find(gateway, ref)) is None:
        if scope and ref in BUILT_IN:  # docker resolves the ID with this scope before creating a service
            raise local_network_error(ref)
        return await _relay(request, ref)
    verbose = is_true(request, "verbose")
    if scope and not verbose:
        return json_response(network_document(network))
    tasks = await _tasks(gateway)
    document = network_document(network, containers_document(network.meta.id, tasks))
    if verbose:
        document["Services"] = services_document(network.meta.id, await _services(gateway), tasks)
    return json_response(document)


async def _find(gateway: Gateway, ref: str) -> types.Network | None:
    """Return a swarm network by name or ID, or None. Engine network names override ID prefixes."""
    try:
        network = await gateway.swarm.GetNetwork(control.GetRequest(ref=ref))
    except NotFound, NotAManager:
        return None
    except Unavailable:
        if not await gateway.engine.has_network(ref):
            raise
        return None
    exact = ref in (network.meta.id, network.name)
    return network if exact or not await gateway.engine.has_network(ref) else None


async def _relay(request: web.Request, ref: str) -> web.Response:
    """Forward a network request to the engine. Raise NotFound if there is no engine."""
    try:
        return await gateway_of(request).engine.relay(request)
    except Unavailable:
        raise not_found("network", ref) from None


@ROUTES.post("/networks/create")
async def create_network(request: web.Request) -> web.Response:
    gateway, body = gateway_of(request), await body_of(request)
    if is_local(body):
        return await gateway.engine.relay(request)
    wanted = network_request(body)
    created = await gateway.swarm.CreateNetwork(wanted)
    return json_response({"Id": created.id, "Warning": "\n".join(network_warnings(wanted))}, 201)


@ROUTES.delete("/networks/{ref}")
async def remove_network(request: web.Request) -> web.Response:
    gateway, ref = gateway_of(request), request.match_info["ref"]
    if (network := await _find(gateway, ref)) is None:
        return await _relay(request, ref)
    if network.ingress:
        await _remove_mesh_service(gateway, network)
    # Unlike docker, wait for the network's last tasks to stop: they need its keys until then.
    await gateway.swarm.RemoveNetwork(
        control.GetRequest(ref=network.meta.id), timeout_s=NETWORK_REMOVAL_TIMEOUT_S
    )
    return web.Response(status=204)


async def _remove_mesh_service(gateway: Gateway, network: types.Network) -> None:
    """Remove the routing mesh's service, which is hidden from docker clients.

    Raise InUse if another service publishes ports on the network.
    """
    users = [each for each in await _services(gateway) if network.meta.id in each.spec.networks]
    if others := [each.spec.name for each in users if not each.spec.mesh]:
        raise InUse(
            f"ingress network cannot be removed because service {min(others)} depends on it",
            hint=f"Remove the service first: `docker service rm {min(others)}`.",
        )
    for each in users:
        await gateway.swarm.RemoveService(control.GetRequest(ref=each.meta.id))


@ROUTES.post("/networks/prune")
async def prune_networks(request: web.Request) -> web.Response:
    """Remove unused swarm and engine networks, continuing after errors.

    If no manager is reachable, prune only the engine's networks.
    """
    gateway, wanted = gateway_of(request), prunable(filters_of(request), time.time())
    local = await _prune_local(gateway, request)
    try:
        networks = (await gateway.swarm.ListNetworks(control.ListRequest())).networks
    except NotAManager, Unavailable:
        if local is None:
            raise
        return json_response({"NetworksDeleted": local or None})
    unused = list(filter(wanted, networks))
    ended = await asyncio.gather(*(_prune(gateway, each) for each in unused), return_exceptions=True)
    for error in ended:
        if isinstance(error, BaseException):  # reported after the other removals have finished
            raise error
    gone = [network.name for network, is_gone in zip(unused, ended, strict=True) if is_gone]
    return json_response({"NetworksDeleted": [*gone, *(local or [])] or None})


async def _prune_local(gateway: Gateway, request: web.Request) -> list[str] | None:
    """Prune the engine's networks and return their names, or None if the engine does not respond.

    The engine also prunes the worker's mirrors of swarm networks. These are not reported, because the swarm
    still has the networks and the worker recreates the mirrors.
    """
    try:
        before = await gateway.engine.ask("GET", "/networks")
        if before.status != HTTPStatus.OK:
            return None
        mirrors = {each["Name"] for each in before.document or () if not is_engine_local(each)}
        reply = await gateway.engine.ask("POST", "/networks/prune", request.query)
    except Unavailable:
        return None
    return [name for name in (reply.document or {}).get("NetworksDeleted") or () if name not in mirrors]


async def _prune(gateway: Gateway, network: types.Network) -> bool:
    """Remove a network unless it is in use, and report whether it was removed."""
    try:
        await gateway.swarm.RemoveNetwork(control.GetRequest(ref=network.meta.id))
    except InUse, NotFound:
        return False
    return True


@ROUTES.post("/networks/{ref}/{what:connect|disconnect}")
async def connect_container(request: web.Request) -> web.Response:
    gateway, ref = gateway_of(request), request.match_info["ref"]
    if (network := await _find(gateway, ref)) is not None:
        await require_mirror(gateway, network)
        by_name = request.path.replace(f"/networks/{ref}/", f"/networks/{network.name}/")
        return await gateway.engine.relay(request.clone(rel_url=by_name))
    return await gateway.engine.relay(request)
