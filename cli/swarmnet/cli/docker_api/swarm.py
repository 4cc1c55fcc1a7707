"""The Engine API's /swarm endpoints. Init, join, leave and unlock go to the local daemons."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.docker_api.gateway import body_of, gateway_of, is_true, json_response, version_of
from swarmnet.core.docker.cluster import cluster_document
from swarmnet.core.docker.json_fields import Fields
from swarmnet.core.docker.swarm_requests import (
    Addresses,
    cluster_update,
    init_request,
    join_request,
    listen_port_warning,
    root_request,
)
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, NotAManager, Unavailable
from swarmnet.host.system.own_address import by_interface

ROUTES: Final = web.RouteTableDef()
_TOKENS: Final = {"rotateWorkerToken": types.ROLE_WORKER, "rotateManagerToken": types.ROLE_MANAGER}


@ROUTES.get("/swarm")
async def get_swarm(request: web.Request) -> web.Response:
    swarm = gateway_of(request).swarm
    cluster = (await swarm.GetCluster(control.GetClusterRequest())).cluster
    tokens = await swarm.GetJoinTokens(control.GetJoinTokensRequest())
    known = {"Worker": tokens.worker, "Manager": tokens.manager}
    return json_response(cluster_document(cluster) | {"JoinTokens": known})


@ROUTES.get("/swarm/unlockkey")
async def get_unlock_key(request: web.Request) -> web.Response:
    """Return the unlock key, which is empty if autolock is off."""
    swarm = gateway_of(request).swarm
    if not (await swarm.GetCluster(control.GetClusterRequest())).cluster.autolock:
        return json_response({"UnlockKey": ""})
    return json_response({"UnlockKey": (await swarm.GetUnlockKey(control.GetUnlockKeyRequest())).unlock_key})


@ROUTES.post("/swarm/update")
async def update_swarm(request: web.Request) -> web.Response:
    swarm, version = gateway_of(request).swarm, version_of(request, "swarm")
    current = (await swarm.GetCluster(control.GetClusterRequest())).cluster
    body = await body_of(request)
    message, root = cluster_update(body, version, current), root_request(body)
    message.rotate_unlock_key = is_true(request, "rotateManagerUnlockKey")
    if message != control.UpdateClusterRequest(version=version):
        await swarm.UpdateCluster(message)
    for name, role in _TOKENS.items():
        if is_true(request, name):
            await swarm.RotateJoinToken(control.RotateJoinTokenRequest(role=role))
    if root is not None:
        await swarm.RotateRootCertificate(root)
    return web.Response()


@ROUTES.post("/swarm/init")
async def init_swarm(request: web.Request) -> web.Response:
    body = await body_of(request)
    message = init_request(body, _addresses_of(await _info(request, "manager")))
    with _membership_change():
        response = await _call(request, "manager", lambda daemon: daemon.Init, message)
    return _with_warning(json_response(response.node_id), listen_port_warning(body))


@contextmanager
def _membership_change() -> Iterator[None]:
    """Report a node that is in the wrong state to init, join or leave with status 503, as the engine does."""
    try:
        yield
    except FailedPrecondition as error:
        raise Unavailable(error.message, hint=error.hint) from None


def _with_warning(response: web.Response, warning: str) -> web.Response:
    """Add a warning as a header, for a response whose body has no field for one."""
    if warning:
        response.headers["Warning"] = f'299 - "{warning}"'
    return response


def _addresses_of(daemon: local.LocalInfo) -> Addresses:
    """Return the values that clients may give for a local daemon's addresses: an IP or its interface name.

    A manager has no data path address, so its advertised address stands in.
    """
    interfaces = by_interface()

    def names_of(address: str) -> list[str]:
        return [address, *(name for name, each in interfaces.items() if each == address)]

    return Addresses(names_of(daemon.advertised), names_of(daemon.data_path or daemon.advertised))


@ROUTES.post("/swarm/join")
async def join_swarm(request: web.Request) -> web.Response:
    """Join a swarm with the local daemon that is not in one yet."""
    body, infos = await body_of(request), await _infos(request)
    free = [kind for kind, info in infos.items() if info.state == "inactive"]
    if len(free) > 1:
        raise InvalidArgument(
            "both swarmnet-manager and swarmnet-worker of this host could join",
            hint="Run `swarmnet swarm join --worker` or `swarmnet swarm join --manager` instead.",
        )
    kind = next(iter(free or infos), None)
    own = _addresses_of(infos[kind]) if kind is not None else Addresses()
    with _membership_change():
        await _call(request, kind, lambda daemon: daemon.Join, join_request(body, own))
    return _with_warning(web.Response(), listen_port_warning(body))


@ROUTES.post("/swarm/leave")
async def leave_swarm(request: web.Request) -> web.Response:
    """Leave the swarm with all local daemons. The manager goes first, so its refusal changes nothing."""
    message = local.LeaveRequest(force=is_true(request, "force"))
    members = [kind for kind, info in (await _infos(request)).items() if info.state != "inactive"]
    if not members:
        raise Unavailable("This node is not part of a swarm")
    with _membership_change():
        for kind in members:
            await _call(request, kind, lambda daemon: daemon.Leave, message)
    return web.Response()


@ROUTES.post("/swarm/unlock")
async def unlock_swarm(request: web.Request) -> web.Response:
    key = Fields(await body_of(request)).text("UnlockKey")
    await _call(request, "manager", lambda daemon: daemon.Unlock, local.UnlockRequest(unlock_key=key))
    return web.Response()


async def _infos(request: web.Request) -> dict[Kind, local.LocalInfo]:
    """Return the info of each running local daemon."""
    kinds = await asyncio.to_thread(running_daemons, _run_dir(request))
    return {kind: await _info(request, kind) for kind in kinds}


async def _info(request: web.Request, kind: Kind) -> local.LocalInfo:
    found: local.LocalInfo = await _call(request, kind, lambda daemon: daemon.GetInfo, local.GetInfoRequest())
    return found


async def _call(
    request: web.Request, kind: Kind | None, rpc: Callable[[Any], Callable[..., Any]], message: object
) -> Any:
    """Call an rpc of a local daemon in a thread."""
    folder = _run_dir(request)
    return await asyncio.to_thread(lambda: find_daemon(folder, kind).call(rpc, message))


def _run_dir(request: web.Request) -> str:
    """Return the directory of the local daemons' sockets. Raise NotAManager if remote managers are in use."""
    if not (folder := gateway_of(request).run_dir):
        raise NotAManager("this request needs a local daemon, but docker-api is connected to remote managers")
    return folder
