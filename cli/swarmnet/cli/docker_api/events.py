"""The Docker Engine API's /events endpoint, which merges swarm events with the local Docker engine's."""

import asyncio
import json
import time
from typing import Final

from aiohttp import web

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.docker_api.gateway import Gateway, filters_of, gateway_of, revocable_stream
from swarmnet.core.docker.filters import select
from swarmnet.core.docker.streams import EVENT_FILTERS, disconnect_event, event_documents, parse_timestamp
from swarmnet.core.errors import NotAManager, SwarmnetError, Unauthenticated

ROUTES: Final = web.RouteTableDef()


@ROUTES.get("/events")
async def show_events(request: web.Request) -> web.StreamResponse:
    """Stream events from `since` (default: now) until `until` or until the client disconnects."""
    filters = filters_of(request)
    select((), filters, EVENT_FILTERS)  # validate the filters before sending the headers
    events_request = control.EventsRequest(follow=True)
    events_request.since.FromNanoseconds(time.time_ns())
    for name, into in (("since", events_request.since), ("until", events_request.until)):
        if text := request.query.get(name):
            into.CopyFrom(parse_timestamp(text, name))
    gateway = gateway_of(request)
    in_swarm = await _is_in_swarm(gateway)  # fail before sending the headers
    response = web.StreamResponse(headers={"Content-Type": "application/json"})
    await response.prepare(request)

    async def send_swarm_events() -> None:
        if not in_swarm:
            return
        async for event in gateway.swarm.Events(events_request):
            for each in select(event_documents(event), filters, EVENT_FILTERS):
                await response.write(json.dumps(each).encode() + b"\n")

    async def send_engine_events() -> None:
        async for line in gateway.engine.lines("/events", request.query):
            await response.write(line)

    senders = [asyncio.create_task(send_swarm_events()), asyncio.create_task(send_engine_events())]
    try:
        with revocable_stream(request):
            await _wait_for_senders(senders)
    except Unauthenticated as error:
        await response.write(json.dumps(disconnect_event(str(error), time.time_ns())).encode() + b"\n")
    finally:
        for each in senders:
            each.cancel()
    return response


async def _is_in_swarm(gateway: Gateway) -> bool:
    """Report whether there is a swarm to follow. Raise NotAManager if there is no engine either."""
    try:
        await gateway.swarm.GetCluster(control.GetClusterRequest())
    except NotAManager:
        if not gateway.engine.path:
            raise
        return False
    return True


async def _wait_for_senders(senders: list[asyncio.Task[None]]) -> None:
    """Wait for the swarm's and the engine's event streams to end.

    A missing engine is ignored. If the managers become unreachable, the response ends and clients reconnect.
    """
    swarm_sender, engine_sender = senders
    try:
        await swarm_sender
        await engine_sender
    except SwarmnetError:
        return
