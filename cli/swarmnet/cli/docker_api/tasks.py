"""The Engine API's /tasks and log endpoints."""

import asyncio
import time
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.docker_api.gateway import (
    Gateway,
    filters_of,
    gateway_of,
    is_true,
    json_response,
    revocable_stream,
)
from swarmnet.core.docker.filters import select
from swarmnet.core.docker.http_errors import not_found, with_docker_commands
from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.read_only import without_placeholders
from swarmnet.core.docker.streams import error_frame, gap_notice, log_frame, parse_timestamp
from swarmnet.core.docker.tasks import CHOICES, task_document, task_filters
from swarmnet.core.docker.versions import NEWEST, Version, split_path
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.identity.hosts import worker_id_on_host
from swarmnet.core.text.timestamps import stamp

ROUTES: Final = web.RouteTableDef()
_WAITING: Final = "_up-to-date"
_PAUSE_S: Final = 0.2
_FRAMED_SINCE: Final = Version(1, 42)
_STREAM: Final = "application/vnd.docker.{}-stream"


@ROUTES.get("/tasks")
async def list_tasks(request: web.Request) -> web.Response:
    """List tasks, fetching only those of the filtered services and nodes.

    Clients that wait for a service poll every 0.2 s. Delaying their responses by as much halves the load on
    the managers.
    """
    filters, swarm = filters_of(request), gateway_of(request).swarm
    if _WAITING in filters:
        await asyncio.sleep(_PAUSE_S)
    services, nodes = filters.get("service", []), filters.get("node", [])
    if nodes:  # Docker's client turns `self` into the manager's ID
        views = (await swarm.ListNodes(control.ListNodesRequest())).nodes
        nodes = [worker_id_on_host(each, views) for each in nodes]
    known, listed = await asyncio.gather(  # sent as one batch
        swarm.ListServices(control.ListRequest(names=services)),
        swarm.ListTasks(control.ListTasksRequest(services=services, nodes=nodes)),
    )
    by_id = {each.service.meta.id: each.service for each in known.services}
    shown = (each for each in listed.tasks if each.service_id in by_id and not each.spec.mesh)
    chosen = select(shown, filters, task_filters(by_id), CHOICES)
    if _WAITING in filters:  # the client would count an unreachable task's last state as progress
        chosen = [each for each in chosen if not each.unreachable]
    elif "running" in map(str.lower, filters.get("desired-state", ())):
        # Proxies find their backends with this filter. An unreachable task is only their last resort.
        served = {each.service.meta.id for each in known.services if each.running}
        chosen = [each for each in chosen if not (each.unreachable and each.service_id in served)]
    return json_response(await _documents(gateway_of(request), chosen, awaited=_WAITING in filters))


async def _documents(gateway: Gateway, tasks: list[types.Task], *, awaited: bool = False) -> list[Document]:
    names = await _network_names(gateway, tasks)
    found = [task_document(each, names, awaited=awaited) for each in tasks]
    return [without_placeholders(each) for each in found] if gateway.read_only else found


async def _network_names(gateway: Gateway, tasks: list[types.Task]) -> dict[str, str]:
    """Return network names by ID, refreshing the cache if a task is on an unknown network."""
    known = gateway.network_names
    if any(each.network_id not in known for task in tasks for each in task.attachments):
        networks = (await gateway.swarm.ListNetworks(control.ListRequest())).networks
        known.clear()
        known.update({each.meta.id: each.name for each in networks})
    return known


@ROUTES.get("/tasks/{ref}")
async def get_task(request: web.Request) -> web.Response:
    gateway = gateway_of(request)
    found = await _find(gateway, request.match_info["ref"])
    return json_response((await _documents(gateway, [found]))[0])


async def _find(gateway: Gateway, ref: str) -> types.Task:
    task = await gateway.swarm.GetTask(control.GetRequest(ref=ref))
    if not task.service_id:  # an attachment
        raise not_found("task", ref)
    return task


@ROUTES.get(r"/{kind:services|tasks}/{ref}/logs")
async def show_logs(request: web.Request) -> web.StreamResponse:
    if not is_true(request, "stdout") and not is_true(request, "stderr"):
        raise InvalidArgument("Bad parameters: you must choose at least one stream")
    logs_request, origins = _logs_request(request), await _origins(gateway_of(request), request)
    api_version = split_path(request.path)[0] or NEWEST
    kind = _STREAM.format("multiplexed" if api_version >= _FRAMED_SINCE else "raw")
    response = web.StreamResponse(headers={"Content-Type": kind})
    await response.prepare(request)
    try:
        with revocable_stream(request):
            await _write_logs(request, response, logs_request, origins)
    except SwarmnetError as failure:
        await response.write(error_frame(with_docker_commands(str(failure))))
    return response


async def _write_logs(
    request: web.Request,
    response: web.StreamResponse,
    logs_request: control.ServiceLogsRequest,
    origins: dict[str, types.Task],
) -> None:
    """Write log frames to the response. Raise SwarmnetError if the stream breaks or was incomplete."""
    wanted = {False: is_true(request, "stdout"), True: is_true(request, "stderr")}
    timestamps, details = is_true(request, "timestamps"), is_true(request, "details")
    missing: set[str] = set()
    async for piece in gateway_of(request).swarm.ServiceLogs(logs_request):
        if not piece.gaps:  # a manager of 0.8.0 only warns
            missing.update(piece.warnings)
        notices = [gap_notice(each, stamp(time.time())) for each in piece.gaps]
        # a task started after the request
        if any(line.task_id not in origins for line in (*notices, *piece.lines)):
            origins |= await _origins(gateway_of(request), request)
        for line in notices:  # also if stderr is not wanted
            task = origins.get(line.task_id)
            await response.write(log_frame(line, task, timestamps=timestamps, details=details))
        for line in piece.lines:
            if wanted[line.error]:
                task = origins.get(line.task_id)
                await response.write(log_frame(line, task, timestamps=timestamps, details=details))
    if missing:  # reported last, because clients stop reading at an error
        raise Unavailable(f"incomplete log stream: {'; '.join(sorted(missing))}")


async def _origins(gateway: Gateway, request: web.Request) -> dict[str, types.Task]:
    """Return the requested task, or the requested service's tasks, by ID. Raise NotFound if it is missing."""
    ref = request.match_info["ref"]
    if request.match_info["kind"] == "tasks":
        return {each.meta.id: each for each in [await _find(gateway, ref)]}
    found = await gateway.swarm.ListTasks(control.ListTasksRequest(services=[ref]))
    return {each.meta.id: each for each in found.tasks}


def _logs_request(request: web.Request) -> control.ServiceLogsRequest:
    logs_request = control.ServiceLogsRequest(
        ref=request.match_info["ref"], follow=is_true(request, "follow")
    )
    tail, since = request.query.get("tail", "all"), request.query.get("since", "")
    if tail not in ("", "all"):
        if not (tail.isascii() and tail.isdecimal()) or int(tail) >= 1 << 63:
            raise InvalidArgument(f"invalid tail {tail!r}", hint="Give a number of lines, or all.")
        logs_request.tail = int(tail)
    if since not in ("", "0"):
        logs_request.since.CopyFrom(parse_timestamp(since, "since"))
    return logs_request
