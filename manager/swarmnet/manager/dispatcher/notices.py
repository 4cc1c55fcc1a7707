"""Turns workers' notices into audit events, attributed to the sending node and rate-limited."""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.events import NOTICES
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.event_window import WINDOW_S, Deliver, EventWindow

MAX_DISTINCT_NOTICES: Final = 16
"""The most distinct notices per node in one window. Further ones are dropped."""
_LONGEST_REASON: Final = 300


class Notices:
    """Collects workers' notices on the leader and commits them as events once per window."""

    name = "notices"

    def __init__(self, state: State, deliver: Deliver, window_s: float = WINDOW_S) -> None:
        self._state = state
        self._pending = EventWindow(self.name, deliver, window_s)
        self._of_node: Counter[str] = Counter()

    def note(self, node_id: str, notices: Iterable[dispatcher.NodeNotice]) -> None:
        """Queue audit events for a worker's notices of repaired kernel state and path MTU changes."""
        if not len(self._pending):
            self._of_node.clear()
        for notice in notices:
            texts = (notice.network_id, notice.peer_node_id, notice.reason)
            key = (node_id, notice.action, *(each[:_LONGEST_REASON] for each in texts))
            if notice.action not in NOTICES:
                continue
            if key not in self._pending:
                self._of_node[node_id] += 1
            if self._of_node[node_id] <= MAX_DISTINCT_NOTICES:
                self._pending.add(key, partial(self._event, node_id, notice))

    async def run(self) -> None:
        await self._pending.run()

    def _event(self, node_id: str, notice: dispatcher.NodeNotice) -> types.Event:
        network = self._state.get(types.Network, notice.network_id)
        peer = self._state.get(types.Node, notice.peer_node_id)
        return types.Event(
            type=types.EVENT_TYPE_NODE,
            action=notice.action,
            subjects=[types.EventSubject(id=network.meta.id, name=network.name)]
            if network is not None
            else [],
            nodes=[node_id, *([peer.meta.id] if peer is not None else [])],
            reason=notice.reason[:_LONGEST_REASON],
            attributes=_attributes(notice),
        )


def _attributes(notice: dispatcher.NodeNotice) -> dict[str, str]:
    """Return the time of a repair as an event attribute, if the notice has one."""
    if notice.repaired_at.seconds:
        with suppress(ValueError, OverflowError):  # an invalid time must not cost the event
            return {"repaired-at": stamp(notice.repaired_at.seconds).ToJsonString()}
    return {}
