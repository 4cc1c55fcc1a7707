"""Changes as they happen, for clients that would otherwise poll."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from itertools import zip_longest
from typing import Any, Final

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, MissedChanges, Unavailable
from swarmnet.core.orchestrator.task_table import as_task_change
from swarmnet.core.store.objects import WATCHABLE
from swarmnet.core.store.state import TABLES, Event, Object
from swarmnet.manager.control.noun import Noun
from swarmnet.manager.control.specs.sent_specs import tell_network, tell_service

_KINDS: Final[dict[int, type[Object]]] = {
    control.ObjectKind.Value(f"OBJECT_KIND_{TABLES[kind].upper()}"): kind
    for kind in WATCHABLE - {types.NetworkEndpoint}
}


class WatchNoun(Noun):
    async def Watch(
        self, request: control.WatchRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncGenerator[control.WatchEvent, None]:
        """The initial metadata is sent when the watch has begun: what happens after it is seen."""
        if unknown := [kind for kind in request.kinds if kind not in _KINDS]:
            raise InvalidArgument(
                f"no object kind {unknown[0]} to watch", hint="Leave the kinds out to watch all of them."
            )
        kinds = frozenset(_KINDS[kind] for kind in request.kinds or _KINDS)
        if types.Task in kinds:
            kinds |= {types.NetworkEndpoint}  # attachments are shown as tasks
        with self._store.subscribe(*kinds, indices=True) as subscription:
            missed = self._store.since(request.after, kinds) if request.after else []
            if missed is None:
                raise MissedChanges(
                    f"what changed since index {request.after} is not remembered any more",
                    hint="List the objects again, then watch anew.",
                )
            begins = control.WatchEvent(index=self._store.state.index)
            await context.send_initial_metadata(())
            if request.bookmark and not missed:
                yield begins
            for seen in self._watch_events(missed):
                yield seen
            while (events := await subscription.next()) is not None:
                for seen in self._watch_events(events):
                    yield seen
        raise Unavailable("some changes were missed", hint="List the objects again, then watch anew.")

    def _watch_events(self, events: Sequence[Event]) -> Iterator[control.WatchEvent]:
        """The events of whole commits; the last event of each commit has its index."""
        events = [each for each in map(as_task_change, events) if each.kind is not types.NetworkEndpoint]
        for event, following in zip_longest(events, events[1:]):
            seen = self._watch_event(event)
            if following is None or following.index != event.index:
                seen.index = event.index
            yield seen

    def _watch_event(self, event: Event) -> control.WatchEvent:
        changed = event.new if event.new is not None else event.old
        assert changed is not None, "an event without an object"
        removed = event.new is None
        out = control.WatchEvent(at=self._store.now() if removed else changed.meta.updated_at)
        created = event.old is None
        out.action = (
            control.WatchEvent.REMOVED
            if removed
            else control.WatchEvent.CREATED
            if created
            else control.WatchEvent.UPDATED
        )
        getattr(out, TABLES[event.kind]).CopyFrom(changed)
        if out.HasField("service"):
            tell_service(out.service)
        elif out.HasField("network"):
            tell_network(out.network)
        return out
