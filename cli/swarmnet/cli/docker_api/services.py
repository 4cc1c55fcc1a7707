"""The Engine API's /services endpoints."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.deploys import is_docker_cli, listed_stack
from swarmnet.cli.docker_api.gateway import (
    body_of,
    filters_of,
    gateway_of,
    is_true,
    json_response,
    version_of,
)
from swarmnet.core.compat import wording
from swarmnet.core.compat.features import Feature
from swarmnet.core.docker.blobs import registry_auth
from swarmnet.core.docker.filters import select
from swarmnet.core.docker.http_errors import not_found, with_docker_commands
from swarmnet.core.docker.networks import BUILT_IN, local_network_error
from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.read_only import without_placeholders
from swarmnet.core.docker.service_request import choice, service_request
from swarmnet.core.docker.services import FILTERS, sent_spec_document, service_document
from swarmnet.core.errors import NotFound, SwarmnetError
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.network.rules import policy
from swarmnet.core.orchestrator.access_changes import describe_failed_confirmation, describe_unconfirmed

ROUTES: Final = web.RouteTableDef()
_ROLLBACKS: Final = {"": False, "none": False, "previous": True}
_AUTH_SOURCES: Final = {"": False, "spec": False, "previous-spec": True}


@ROUTES.get("/services")
async def list_services(request: web.Request) -> web.Response:
    """List all services except the routing mesh, which is not a service in docker."""
    filters, status = filters_of(request), is_true(request, "status")
    found = (await gateway_of(request).swarm.ListServices(control.ListRequest())).services
    chosen = select((each for each in found if not each.service.spec.mesh), filters, FILTERS)
    if (stack := listed_stack(filters)) and await _may_follow_deploy(request):
        gateway_of(request).deploys.begin(request, stack, (each.service for each in chosen))
    return json_response([_filtered(request, service_document(each, status=status)) for each in chosen])


async def _may_follow_deploy(request: web.Request) -> bool:
    gateway = gateway_of(request)
    if gateway.read_only or not is_docker_cli(request):
        return False
    # Release 0.8.0 ignores StackFile.listed, and would take two services of one file for a rename.
    cluster = (await gateway.swarm.GetCluster(control.GetClusterRequest())).cluster
    return cluster.cluster_version >= Feature.SINGLE_WRITERS.since


@ROUTES.get("/services/{ref}")
async def get_service(request: web.Request) -> web.Response:
    gateway_of(request).deploys.end(request)  # every update but a deploy's reads its service first
    found = await _find(request)
    return json_response(
        _filtered(request, service_document(found, defaults=is_true(request, "insertDefaults")))
    )


async def _find(request: web.Request) -> control.ServiceView:
    """Return the requested service. Raise NotFound for the hidden routing-mesh service."""
    ref = request.match_info["ref"]
    view = await gateway_of(request).swarm.GetService(control.GetRequest(ref=ref))
    if view.service.spec.mesh:
        raise not_found("service", ref)
    return view


def _filtered(request: web.Request, document: Document) -> Document:
    return without_placeholders(document) if gateway_of(request).read_only else document


def _has_implicit_init_false(spec: types.ServiceSpec) -> bool:
    """Report whether a service with the default init shows `Init: false`, which every update sends back."""
    return not spec.no_init and sent_spec_document(spec)["TaskTemplate"]["ContainerSpec"].get("Init") is False


@ROUTES.post("/services/create")
async def create_service(request: web.Request) -> web.Response:
    parsed, auth = service_request(await body_of(request)), _auth(request)
    if is_docker_cli(request) and STACK_LABEL not in parsed.spec.labels:
        parsed.spec.no_init = False  # `docker service create` sends `Init: false` without the option too
    deploy = gateway_of(request).deploys.find(request, parsed.spec)
    file = deploy.stack_file(parsed.spec) if deploy else None
    wanted = control.CreateServiceRequest(
        spec=parsed.spec, as_given=parsed.as_given, registry_auth=auth, stack_file=file
    )
    has_looked_up = gateway_of(request).deploys.take_lookup(request, parsed.spec.image)
    wanted.use_engine_copies = is_docker_cli(request) and not has_looked_up  # --no-resolve-image
    with _only_swarm_networks():
        created = await gateway_of(request).swarm.CreateService(wanted)
    if deploy:
        deploy.record(parsed.spec, created.id)
    warnings = [*map(with_docker_commands, created.warnings), *parsed.warnings]
    return json_response({"ID": created.id} | ({"Warnings": warnings} if warnings else {}), 201)


@ROUTES.post("/services/{ref}/update")
async def update_service(request: web.Request) -> web.Response:
    """Update or roll back a service. Without new registry credentials, the current ones are kept."""
    swarm, ref, version = gateway_of(request).swarm, request.match_info["ref"], version_of(request, "service")
    wants_previous_auth = choice(_AUTH_SOURCES, request.query.get("registryAuthFrom", ""), "registryAuthFrom")
    if choice(_ROLLBACKS, request.query.get("rollback", ""), "rollback"):
        view = await swarm.RollbackService(control.GetRequest(ref=ref, version=version))
        return json_response({"Warnings": [*view.access_changes, *await _confirm(request, view)] or None})
    parsed, auth = service_request(await body_of(request)), _auth(request)
    if parsed.spec.no_init and _has_implicit_init_false((await _find(request)).service.spec):
        parsed.spec.no_init = False
    deploy = gateway_of(request).deploys.find(request, parsed.spec)
    file = deploy.stack_file(parsed.spec, ref) if deploy else None
    wanted = control.UpdateServiceRequest(
        ref=ref,
        spec=parsed.spec,
        as_given=parsed.as_given,
        version=version,
        registry_auth=auth,
        stack_file=file,
    )
    wanted.resolve_image = await _wants_current_image(request, parsed.spec)
    wanted.use_engine_copies = is_docker_cli(request) and not wanted.resolve_image
    with _only_swarm_networks():
        done = await swarm.UpdateService(wanted)
    if deploy:
        deploy.record(parsed.spec, done.service.service.meta.id)
    warnings = [*map(with_docker_commands, done.warnings), *parsed.warnings]
    if wants_previous_auth and auth is None:
        warnings.append("registryAuthFrom has no effect: the service keeps its current registry credentials")
    warnings += [*await _kept_modes(request, done.service), *await _confirm(request, done.service)]
    return json_response({"Warnings": warnings or None})


async def _wants_current_image(request: web.Request, spec: types.ServiceSpec) -> bool:
    """Report whether an update picks up a tag that has moved: its client has looked, or it is forced."""
    if gateway_of(request).deploys.take_lookup(request, spec.image):
        return True
    if not spec.force_update:
        return False
    current = (await _find(request)).service.spec
    return spec.force_update != current.force_update and bool(current.image_digest)  # not a local build


async def _confirm(request: web.Request, view: control.ServiceView) -> list[str]:
    """Wait for the nodes to apply a change of access, and return warnings about those that do not."""
    if not view.access_changes:
        return []
    wanted = control.ConfirmPolicyRequest(services=[view.service.meta.id])
    try:
        return describe_unconfirmed(await gateway_of(request).swarm.ConfirmPolicy(wanted))
    except SwarmnetError as error:
        return [describe_failed_confirmation(error)]


async def _kept_modes(request: web.Request, view: control.ServiceView) -> list[str]:
    """Warn that a stack's networks keep their policy: always while they learn, else if access changed.

    `docker stack deploy` sends nothing about an existing network, so the mode in its file is unknown.
    """
    spec = view.service.spec
    reported = {policy.Mode.LEARN, policy.Mode.ENFORCE} if view.access_changes else {policy.Mode.LEARN}
    if (stack := spec.labels.get(STACK_LABEL)) and spec.networks:
        with suppress(SwarmnetError):  # the service was updated anyway
            found = await gateway_of(request).swarm.ListNetworks(control.ListRequest(names=spec.networks))
            return [
                f"network {each.name} keeps its policy ({mode}). Only if you meant to change it, "
                f"use `swarmnet network update --policy MODE {shlex.quote(each.name)}`"
                for each in found.networks
                if each.labels.get(STACK_LABEL) == stack
                and (mode := policy.mode_of(each.options)) in reported
            ]
    return []


@contextmanager
def _only_swarm_networks() -> Iterator[None]:
    """Translate NotFound for an engine's built-in network, which stacks may name, into docker's error."""
    try:
        yield
    except NotFound as error:
        for name in BUILT_IN:
            if wording.is_missing_network(error, name):
                raise local_network_error(name) from None
        raise


def _auth(request: web.Request) -> types.RegistryAuth | None:
    return registry_auth(request.headers.get("X-Registry-Auth", ""))


@ROUTES.delete("/services/{ref}")
async def remove_service(request: web.Request) -> web.Response:
    found = await _find(request)
    await gateway_of(request).swarm.RemoveService(control.GetRequest(ref=found.service.meta.id))
    return web.Response()
