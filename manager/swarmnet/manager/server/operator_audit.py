"""Audit events that record which operator performed an action."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.clients import known_client
from swarmnet.core.store.state import State
from swarmnet.manager.identity import Caller, current_caller


def operator_name(state: State, caller: Caller, node_id: str) -> str:
    """Return the caller's name for audit events: its client name or id, or `root@HOST` for the unix socket.

    `node_id` is this manager's id.
    """
    if caller.node_id:
        known = known_client(state, caller.node_id)
        return known.name if known is not None else caller.node_id
    host = state.get(types.Node, caller.via or node_id)
    return f"root@{host.hostname if host is not None else caller.via or node_id}"


def operator_event(
    state: State, node_id: str, action: str, subject: tuple[str, str], **attributes: str
) -> types.Event:
    """Return the audit event for the current caller performing `action` on `subject`, an (id, name) pair."""
    caller = current_caller()
    event = types.Event(type=types.EVENT_TYPE_SWARM, action=action, attributes=attributes)
    event.attributes["by"] = operator_name(state, caller, node_id)
    event.subjects.add(id=subject[0], name=subject[1])
    if caller.node_id:
        event.attributes["client"] = caller.node_id
    else:
        event.nodes.append(caller.via or node_id)
    return event
