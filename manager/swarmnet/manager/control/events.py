"""RPCs that list, stream and record swarm events."""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Any

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.calls import call_of
from swarmnet.core.store.state import Event
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.paging import PAGE_BYTES, join_parts
from swarmnet.manager.server.refusals import sanitize_refusals
from swarmnet.manager.slices import in_slices
from swarmnet.manager.store import Subscription


class EventHandlers(HandlerGroup):
    async def Events(
        self, request: control.EventsRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncGenerator[types.Event]:
        """Stream retained events, then new ones. Subscribing before reading the state avoids a gap."""
        last = request.after
        with self._store.subscribe(types.Event) as subscription:
            await context.send_initial_metadata(())
            events = self._store.state.all(types.Event)
            while True:
                async for event in in_slices(events):
                    if event.meta.id > last:
                        last = event.meta.id
                        if _matches(event, request):
                            yield event
                if not request.follow or self._is_past_until(request):
                    return
                events = await self._wait_for_events(subscription, request)

    async def ListEvents(self, request: control.EventsRequest, context: object) -> control.ListEventsResponse:
        parts: list[bytes] = []
        size = 0
        async for event in in_slices(self._store.state.all(types.Event)):
            if event.meta.id <= request.after or not _matches(event, request):
                continue
            if size >= PAGE_BYTES:
                parts.append(control.ListEventsResponse(more=True).SerializeToString())
                break
            parts.append(control.ListEventsResponse(events=[event]).SerializeToString())
            size += len(parts[-1])
        return join_parts(control.ListEventsResponse, parts)

    async def _wait_for_events(
        self, subscription: Subscription, request: control.EventsRequest
    ) -> Iterable[types.Event]:
        """Wait for new audit events. Return all retained ones if some were missed; none after `until`."""
        remaining_s = self._remaining_s(request) if request.HasField("until") else None
        try:
            async with asyncio.timeout(remaining_s):
                changes = await subscription.next()
        except TimeoutError:
            return ()
        return self._store.state.all(types.Event) if changes is None else _event_objects(changes)

    def _remaining_s(self, request: control.EventsRequest) -> float:
        return seconds(request.until) - seconds(self._store.now())

    def _is_past_until(self, request: control.EventsRequest) -> bool:
        return request.HasField("until") and self._remaining_s(request) <= 0

    async def NoteRefusals(
        self, request: control.NoteRefusalsRequest, context: object
    ) -> control.NoteRefusalsResponse:
        await self._store.record_events(
            sanitize_refusals(request.refusals), request.request_id, call_of(request).digest
        )
        return control.NoteRefusalsResponse()


def _event_objects(changes: Iterable[Event]) -> Iterator[types.Event]:
    return (change.new for change in changes if isinstance(change.new, types.Event))


def _matches(event: types.Event, request: control.EventsRequest) -> bool:
    if request.types and event.type not in request.types:
        return False
    at = event.meta.created_at.ToNanoseconds()
    if request.HasField("until") and at > request.until.ToNanoseconds():
        return False
    return not request.HasField("since") or at >= request.since.ToNanoseconds()
