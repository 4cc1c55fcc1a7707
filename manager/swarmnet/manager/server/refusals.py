"""Calls that were turned away, as events of the swarm: added up over a window, so that they stay few,
however often somebody is refused.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import PermissionDenied, SwarmnetError, SwarmScoped, Unauthenticated
from swarmnet.manager.event_window import WINDOW_S, Deliver, EventWindow
from swarmnet.manager.server.admission import PeerContext, claimed_caller, peer_host
from swarmnet.manager.server.identity import current_caller

MAX_DISTINCT_REFUSALS: Final = 32
"""Refusals by reason, node, scope and address in a window; what is beyond is told by its reason only."""
_LONGEST_REASON: Final = 300
_LONGEST_ATTRIBUTE: Final = 80
_ATTRIBUTES: Final = ("address", "code", "via")


class Refusals:
    """Brings the refusals of this manager into the state, as events."""

    def __init__(self, deliver: Deliver, window_s: float = WINDOW_S) -> None:
        self._pending = EventWindow("refusals", deliver, window_s)

    def note(
        self,
        error: SwarmnetError,
        *,
        node_id: str = "",
        address: str = "",
        via: str = "",
        scope: tuple[str, str] = ("", ""),
    ) -> None:
        """Notes that one call was turned away. `via`: the manager that forwarded it; `scope`: id and name.

        Only who may not, or must not, counts: a request that is merely wrong is no matter of security.
        """
        if not isinstance(error, Unauthenticated | PermissionDenied | SwarmScoped):
            return
        key: tuple[str, ...] = (error.reason, node_id, address, via, scope[0])
        if key not in self._pending and len(self._pending) >= MAX_DISTINCT_REFUSALS:
            key, node_id, address, via, scope = (error.reason,), "", "", "", ("", "")
        self._pending.add(key, lambda: _refusal(error, node_id, address, via, scope))

    def note_call(self, error: SwarmnetError, context: PeerContext) -> None:
        """Notes what a door refused, except for attachments, which are told with their network."""
        if isinstance(error, SwarmScoped):
            return
        caller = claimed_caller(context)
        if caller is None:
            self.note(error, address=peer_host(context.peer()))
        else:
            address = "" if caller.via else peer_host(context.peer())
            self.note(error, node_id=caller.node_id, address=address, via=caller.via)

    def note_attachment(self, error: SwarmnetError, network: types.Network) -> None:
        """Notes that a network refused a container or process that is no task."""
        caller = current_caller()
        scope = (network.meta.id, network.name)
        self.note(error, node_id=caller.node_id, via=caller.via, scope=scope)

    async def run(self) -> None:
        """Tells the refusals of each window. Never returns."""
        await self._pending.run()


def _refusal(
    error: SwarmnetError, node_id: str, address: str, via: str, scope: tuple[str, str]
) -> types.Event:
    attributes = {"address": address, "code": error.reason, "via": via}
    return types.Event(
        type=types.EVENT_TYPE_KEY,
        action="refuse",
        subjects=[types.EventSubject(id=scope[0], name=scope[1])] if scope[0] else [],
        nodes=[node_id] if node_id else [],
        reason=error.message[:_LONGEST_REASON],
        attributes={name: value for name, value in attributes.items() if value},
    )


def sanitize_refusals(events: Iterable[types.Event]) -> list[types.Event]:
    """The refusals that another manager tells of: nothing else, and no more than it has to tell."""
    return [
        types.Event(
            type=types.EVENT_TYPE_KEY,
            action="refuse",
            subjects=event.subjects[:1],
            nodes=event.nodes[:1],
            reason=event.reason[:_LONGEST_REASON],
            count=event.count,
            attributes={
                name: event.attributes[name][:_LONGEST_ATTRIBUTE]
                for name in _ATTRIBUTES
                if name in event.attributes
            },
        )
        for event in list(events)[: 2 * MAX_DISTINCT_REFUSALS]
    ]
