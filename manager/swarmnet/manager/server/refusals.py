"""Audit events for refused calls, aggregated per time window so that a flood produces few events."""

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import PermissionDenied, SwarmnetError, SwarmScoped, Unauthenticated
from swarmnet.manager.event_window import WINDOW_S, Deliver, EventWindow
from swarmnet.manager.identity import current_caller
from swarmnet.manager.server.admission import PeerContext, claimed_caller, peer_host

MAX_DISTINCT_REFUSALS: Final = 32
"""Distinct (reason, node, address, scope) groups per window. Further refusals are grouped by reason only."""
_LONGEST_REASON: Final = 300
_LONGEST_ATTRIBUTE: Final = 80
_ATTRIBUTES: Final = ("address", "code", "via")


class Refusals:
    """Records the calls that this manager refuses as audit events."""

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
        """Count one refused call. `via` is the forwarding manager, and `scope` the network's (id, name).

        Only authentication and authorization failures count. Invalid requests are not security events.
        """
        if not isinstance(error, Unauthenticated | PermissionDenied | SwarmScoped):
            return
        key: tuple[str, ...] = (error.reason, node_id, address, via, scope[0])
        if key not in self._pending and len(self._pending) >= MAX_DISTINCT_REFUSALS:
            key, node_id, address, via, scope = (error.reason,), "", "", "", ("", "")
        self._pending.add(key, lambda: _refusal(error, node_id, address, via, scope))

    def note_call(self, error: SwarmnetError, context: PeerContext) -> None:
        """Count a call that a listener refused. Refused attachments go through `note_attachment` instead."""
        if isinstance(error, SwarmScoped):
            return
        caller = claimed_caller(context)
        if caller is None:
            self.note(error, address=peer_host(context.peer()))
        else:
            address = "" if caller.via else peer_host(context.peer())
            self.note(error, node_id=caller.node_id, address=address, via=caller.via)

    def note_attachment(self, error: SwarmnetError, network: types.Network) -> None:
        """Count a standalone container or command that was refused access to a network."""
        caller = current_caller()
        scope = (network.meta.id, network.name)
        self.note(error, node_id=caller.node_id, via=caller.via, scope=scope)

    async def run(self) -> None:
        """Record the counted refusals once per window. Never returns."""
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
    """Copy another manager's audit events for refused calls, keeping known fields and limiting their size."""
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
