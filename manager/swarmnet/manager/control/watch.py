"""The Watch RPC, which streams object changes so that clients need not poll."""

from collections.abc import AsyncGenerator, Iterator, Sequence
from itertools import zip_longest
from typing import Any, Final

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, MissedChanges, Unavailable
from swarmnet.core.orchestrator.task_table import as_listed_change
from swarmnet.core.store.objects import WATCHABLE
from swarmnet.core.store.state import TABLES, Event, Object
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.specs.sent_specs import export_network, export_service

_KINDS: Final[dict[int, type[Object]]] = {
    control.ObjectKind.Value(f"OBJECT_KIND_{TABLES[kind].upper()}"): kind
    for kind in WATCHABLE - {types.NetworkEndpoint}
}
_RESTART: Final = "List the objects again, then start a new watch."


class WatchHandlers(HandlerGroup):
    async def Watch(
        self, request: control.WatchRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncGenerator[control.WatchEvent]:
        """Stream object changes. Initial metadata tells the client that the watch is active."""
        if unknown := [kind for kind in request.kinds if kind not in _KINDS]:
            raise InvalidArgument(
                f"cannot watch unknown object kind {unknown[0]}", hint="Omit `kinds` to watch all kinds."
            )
        kinds = frozenset(_KINDS[kind] for kind in request.kinds or _KINDS)
        if types.Task in kinds:
            kinds |= {types.NetworkEndpoint}  # attachments are shown as tasks
        with self._store.subscribe(*kinds, indices=True) as subscription:
            missed = self._changes_since(request.after, kinds) if request.after else []
            bookmark = control.WatchEvent(index=self._store.state.index)
            await context.send_initial_metadata(())
            replayed = False
            for change in self._watch_events(missed):
                replayed = True
                yield change
            if request.bookmark and not replayed:
                yield bookmark
            while (events := await subscription.next()) is not None:
                for change in self._watch_events(events):
                    yield change
        raise Unavailable("the watch was interrupted, and some changes were missed", hint=_RESTART)

    def _changes_since(self, index: int, kinds: frozenset[type[Object]]) -> list[Event]:
        """Return the changes after a Raft index. Raise MissedChanges if the swarm does not have it."""
        latest = self._store.state.index  # current, because the call has passed a read barrier
        if index > latest:
            raise MissedChanges(f"index {index} is beyond the swarm's last change, {latest}", hint=_RESTART)
        if (changes := self._store.since(index, kinds)) is None:
            raise MissedChanges(f"the changes since index {index} are no longer retained", hint=_RESTART)
        return changes

    def _watch_events(self, events: Sequence[Event]) -> Iterator[control.WatchEvent]:
        """Convert the store events of whole commits. Only the last event of each commit carries its index."""
        events = [each for each in map(as_listed_change, events) if each is not None]
        for event, following in zip_longest(events, events[1:]):
            change = self._watch_event(event)
            if following is None or following.index != event.index:
                change.index = event.index
            yield change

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
            export_service(out.service)
        elif out.HasField("network"):
            export_network(out.network)
        elif out.node.role == types.ROLE_MANAGER and out.node.state != types.NODE_STATE_DOWN:
            out.node.state = types.NODE_STATE_READY
        return out
