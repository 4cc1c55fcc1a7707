"""/swarm: its settings and tokens, of the managers; to make, join and leave one, of this host's daemons"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.docker_api.gateway import answer, body_of, gateway_of, is_true, version_of
from swarmnet.core.docker.cluster import cluster_document
from swarmnet.core.docker.reading import Fields
from swarmnet.core.docker.swarm_requests import (
    Addresses,
    cluster_update,
    init_request,
    join_request,
    root_request,
)
from swarmnet.core.errors import InvalidArgument, NotAManager, Unavailable
from swarmnet.host.own_address import by_interface

ROUTES: Final = web.RouteTableDef()
_TOKENS: Final = {"rotateWorkerToken": types.ROLE_WORKER, "rotateManagerToken": types.ROLE_MANAGER}


@ROUTES.get("/swarm")
async def get_swarm(request: web.Request) -> web.Response:
    swarm = gateway_of(request).swarm
    cluster = (await swarm.GetCluster(control.GetClusterRequest())).cluster
    tokens = await swarm.GetJoinTokens(control.GetJoinTokensRequest())
    known = {"Worker": tokens.worker, "Manager": tokens.manager}
    return answer(cluster_document(cluster) | {"JoinTokens": known})


@ROUTES.get("/swarm/unlockkey")
async def get_unlock_key(request: web.Request) -> web.Response:
    """The key is empty if managers are not locked."""
    swarm = gateway_of(request).swarm
    if not (await swarm.GetCluster(control.GetClusterRequest())).cluster.autolock:
        return answer({"UnlockKey": ""})
    return answer({"UnlockKey": (await swarm.GetUnlockKey(control.GetUnlockKeyRequest())).unlock_key})


@ROUTES.post("/swarm/update")
async def update_swarm(request: web.Request) -> web.Response:
    swarm, version = gateway_of(request).swarm, version_of(request, "swarm")
    now = (await swarm.GetCluster(control.GetClusterRequest())).cluster
    body = await body_of(request)
    asked, root = cluster_update(body, version, now), root_request(body)
    asked.rotate_unlock_key = is_true(request, "rotateManagerUnlockKey")
    if asked != control.UpdateClusterRequest(version=version):
        await swarm.UpdateCluster(asked)
    for name, role in _TOKENS.items():
        if is_true(request, name):
            await swarm.RotateJoinToken(control.RotateJoinTokenRequest(role=role))
    if root is not None:
        await swarm.RotateRootCertificate(root)
    return web.Response()


@ROUTES.post("/swarm/init")
async def make_swarm(request: web.Request) -> web.Response:
    body = await body_of(request)
    asked = init_request(body, _addresses_of(await _info(request, "manager")))
    made = await _call(request, "manager", lambda daemon: daemon.Init, asked)
    return answer(made.node_id)


def _addresses_of(daemon: local.LocalInfo) -> Addresses:
    """What clients may say for the addresses of a daemon of this host: themselves, or their interfaces. A
    manager has no tunnels."""
    interfaces = by_interface()

    def names_of(address: str) -> list[str]:
        return [address, *(name for name, each in interfaces.items() if each == address)]

    return Addresses(names_of(daemon.advertised), names_of(daemon.data_path or daemon.advertised))


@ROUTES.post("/swarm/join")
async def join_swarm(request: web.Request) -> web.Response:
    """Joins with the daemon of this host that is in no swarm yet."""
    body, infos = await body_of(request), await _infos(request)
    free = [kind for kind, info in infos.items() if info.state == "inactive"]
    if len(free) > 1:
        raise InvalidArgument(
            "both swarmnet-manager and swarmnet-worker of this host could join",
            hint="`swarmnet swarm join --worker`, or --manager, does it.",
        )
    kind = next(iter(free or infos), None)
    own = _addresses_of(infos[kind]) if kind is not None else Addresses()
    await _call(request, kind, lambda daemon: daemon.Join, join_request(body, own))
    return web.Response()


@ROUTES.post("/swarm/leave")
async def leave_swarm(request: web.Request) -> web.Response:
    """The manager leaves first: without force it may refuse, and then nothing has happened."""
    asked = local.LeaveRequest(force=is_true(request, "force"))
    members = [kind for kind, info in (await _infos(request)).items() if info.state != "inactive"]
    if not members:
        raise Unavailable("This node is not part of a swarm")
    for kind in members:
        await _call(request, kind, lambda daemon: daemon.Leave, asked)
    return web.Response()


@ROUTES.post("/swarm/unlock")
async def unlock_swarm(request: web.Request) -> web.Response:
    key = Fields(await body_of(request)).text("UnlockKey")
    await _call(request, "manager", lambda daemon: daemon.Unlock, local.UnlockRequest(unlock_key=key))
    return web.Response()


async def _infos(request: web.Request) -> dict[Kind, local.LocalInfo]:
    """What each daemon that runs here says of itself."""
    kinds = await asyncio.to_thread(running_daemons, _folder(request))
    return {kind: await _info(request, kind) for kind in kinds}


async def _info(request: web.Request, kind: Kind) -> local.LocalInfo:
    found: local.LocalInfo = await _call(request, kind, lambda daemon: daemon.GetInfo, local.GetInfoRequest())
    return found


async def _call(
    request: web.Request, kind: Kind | None, rpc: Callable[[Any], Callable[..., Any]], asked: object
) -> Any:
    """Calls a daemon of this host."""
    folder = _folder(request)
    return await asyncio.to_thread(lambda: find_daemon(folder, kind).call(rpc, asked))


def _folder(request: web.Request) -> str:
    """The folder of the daemons' sockets. NotAManager where the managers are another host's."""
    if not (folder := gateway_of(request).run_dir):
        raise NotAManager("the managers that are asked are not on this host")
    return folder
