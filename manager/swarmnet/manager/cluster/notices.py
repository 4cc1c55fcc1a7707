"""Audit events about managers that Raft detects as duplicated or restored from a snapshot."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.events import DUPLICATE, OUTDATED
from swarmnet.core.store.state import State
from swarmnet.manager.event_window import Deliver, EventWindow

_WINDOW_S: Final = 1.0
_REASONS: Final = {
    DUPLICATE: "another host, at {}, has this manager's identity and is refused. Run `swarmnet info` on that "
    "host for the remedy.",
    OUTDATED: "its state directory is a copy, or its machine was restored from a snapshot. It rejoins once "
    "it has caught up with the other managers.",
}


class ManagerNotices:
    """Records audit events about managers that Raft detects as duplicated or restored from a snapshot.

    All managers get the same notices from Raft; only the leader records them.
    """

    def __init__(
        self, state: State, deliver: Deliver, leads: Callable[[], bool], window_s: float = _WINDOW_S
    ) -> None:
        self._state = state
        self._deliver = deliver
        self._leads = leads
        self._pending = EventWindow("managers", self._deliver_if_leader, window_s)

    def note(self, node_id: str, action: str, address: str) -> None:
        """On the leader, queue an audit event about a manager that was cloned or reverted to a snapshot."""
        if self._leads():
            self._pending.add((node_id, action, address), partial(self._event, node_id, action, address))

    async def run(self) -> None:
        """Record the queued notices once per window. Never returns."""
        await self._pending.run()

    async def _deliver_if_leader(self, events: Sequence[types.Event], request_id: str) -> None:
        if self._leads():
            await self._deliver(events, request_id)

    def _event(self, node_id: str, action: str, address: str) -> types.Event:
        node = self._state.get(types.Node, node_id)
        return types.Event(
            type=types.EVENT_TYPE_NODE,
            action=action,
            subjects=[types.EventSubject(id=node_id, name=node.hostname)] if node is not None else [],
            nodes=[node_id],
            reason=_REASONS[action].format(address),
            attributes={"address": address},
        )
