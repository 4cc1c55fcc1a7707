"""The Engine API's /secrets and /configs endpoints."""

from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.gateway import body_of, filters_of, gateway_of, json_response, version_of
from swarmnet.core.docker.blobs import FILTERS, blob_document, blob_request, config_update, secret_update
from swarmnet.core.docker.filters import select

ROUTES: Final = web.RouteTableDef()
_SECRETS: Final = "secrets"
_LIST_ALL: Final = control.ListRequest()


def _kind(request: web.Request) -> str:
    return request.match_info["kind"]


def _ref(request: web.Request) -> control.GetRequest:
    return control.GetRequest(ref=request.match_info["ref"])


async def _find(request: web.Request) -> types.Secret | types.Config:
    swarm = gateway_of(request).swarm
    return await (swarm.GetSecret if _kind(request) == _SECRETS else swarm.GetConfig)(_ref(request))


@ROUTES.get("/{kind:secrets|configs}")
async def list_blobs(request: web.Request) -> web.Response:
    filters, swarm = filters_of(request), gateway_of(request).swarm
    blobs: list[types.Secret | types.Config] = []
    if _kind(request) == _SECRETS:
        blobs += (await swarm.ListSecrets(_LIST_ALL)).secrets
    else:
        blobs += (await swarm.ListConfigs(_LIST_ALL)).configs
    return json_response(select(map(blob_document, blobs), filters, FILTERS))


@ROUTES.get("/{kind:secrets|configs}/{ref}")
async def get_blob(request: web.Request) -> web.Response:
    return json_response(blob_document(await _find(request)))


@ROUTES.post("/{kind:secrets|configs}/create")
async def create_blob(request: web.Request) -> web.Response:
    fields, swarm = blob_request(await body_of(request), _kind(request))._asdict(), gateway_of(request).swarm
    if _kind(request) == _SECRETS:
        id_ = (await swarm.CreateSecret(control.CreateSecretRequest(**fields))).id
    else:
        id_ = (await swarm.CreateConfig(control.CreateConfigRequest(**fields))).id
    return json_response({"ID": id_}, 201)


@ROUTES.post("/{kind:secrets|configs}/{ref}/update")
async def update_blob(request: web.Request) -> web.Response:
    """Update a secret's or config's labels. `docker stack deploy` also resends the unchanged data."""
    kind, swarm = _kind(request), gateway_of(request).swarm
    version = version_of(request, kind.removesuffix("s"))
    fields = blob_request(await body_of(request), kind)
    if isinstance(current := await _find(request), types.Secret):
        await swarm.UpdateSecret(secret_update(fields, current, version))
    else:
        await swarm.UpdateConfig(config_update(fields, current, version))
    return web.Response()


@ROUTES.delete("/{kind:secrets|configs}/{ref}")
async def remove_blob(request: web.Request) -> web.Response:
    swarm = gateway_of(request).swarm
    await (swarm.RemoveSecret if _kind(request) == _SECRETS else swarm.RemoveConfig)(_ref(request))
    return web.Response(status=204)
