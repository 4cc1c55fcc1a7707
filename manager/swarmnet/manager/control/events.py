"""The swarm's events: those that are kept, and those to come."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Any

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.calls import call_of
from swarmnet.core.store.state import Event
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.control.noun import Noun
from swarmnet.manager.control.paging import PAGE_BYTES, joined
from swarmnet.manager.loops.slices import in_slices
from swarmnet.manager.server.refusals import sanitize_refusals
from swarmnet.manager.store import Subscription


class EventNoun(Noun):
    async def Events(
        self, request: control.EventsRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncGenerator[types.Event, None]:
        """The subscription stands before the state is read, so that nothing falls between the two."""
        last = request.after
        with self._store.subscribe(types.Event) as subscription:
            await context.send_initial_metadata(())
            fresh = self._store.state.all(types.Event)
            while True:
                async for event in in_slices(fresh):
                    if event.meta.id > last:
                        last = event.meta.id
                        if _is_wanted(event, request):
                            yield event
                if not request.follow or self._is_over(request):
                    return
                fresh = await self._next(subscription, request)

    async def ListEvents(self, request: control.EventsRequest, context: object) -> control.ListEventsResponse:
        parts: list[bytes] = []
        size = 0
        async for event in in_slices(self._store.state.all(types.Event)):
            if event.meta.id <= request.after or not _is_wanted(event, request):
                continue
            if size >= PAGE_BYTES:
                parts.append(control.ListEventsResponse(more=True).SerializeToString())
                break
            parts.append(control.ListEventsResponse(events=[event]).SerializeToString())
            size += len(parts[-1])
        return joined(control.ListEventsResponse, parts)

    async def _next(
        self, subscription: Subscription, request: control.EventsRequest
    ) -> Iterable[types.Event]:
        """The next events; all that are kept, when some were missed; none at the end."""
        left_s = self._left_s(request) if request.HasField("until") else None
        try:
            async with asyncio.timeout(left_s):
                changes = await subscription.next()
        except TimeoutError:
            return ()
        return self._store.state.all(types.Event) if changes is None else _event_objects(changes)

    def _left_s(self, request: control.EventsRequest) -> float:
        return seconds(request.until) - seconds(self._store.now())

    def _is_over(self, request: control.EventsRequest) -> bool:
        return request.HasField("until") and self._left_s(request) <= 0

    async def NoteRefusals(
        self, request: control.NoteRefusalsRequest, context: object
    ) -> control.NoteRefusalsResponse:
        await self._store.record_events(
            sanitize_refusals(request.refusals), request.request_id, call_of(request).digest
        )
        return control.NoteRefusalsResponse()


def _event_objects(changes: Iterable[Event]) -> Iterator[types.Event]:
    return (change.new for change in changes if isinstance(change.new, types.Event))


def _is_wanted(event: types.Event, request: control.EventsRequest) -> bool:
    if request.types and event.type not in request.types:
        return False
    at = event.meta.created_at.ToNanoseconds()
    if request.HasField("until") and at > request.until.ToNanoseconds():
        return False
    return not request.HasField("since") or at >= request.since.ToNanoseconds()
