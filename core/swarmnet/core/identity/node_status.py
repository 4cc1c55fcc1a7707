"""The only writer of a node's message and its reason codes, and the readers of those codes."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.migrations import messages


def set_node_message(
    node: types.Node,
    message: str,
    absence: types.Absence.ValueType = types.ABSENCE_UNSPECIFIED,
    *,
    refused: bool = False,
) -> None:
    """Replace the node's message and all of its reason codes."""
    node.message, node.message_crc = message, messages.message_crc(message)
    node.absence, node.refused = absence, refused


def absence_of(node: types.Node) -> types.Absence.ValueType:
    return node.absence if messages.has_current_codes(node) else messages.node_absence(node.message)


def is_refused(node: types.Node) -> bool:
    """Report whether the managers refuse the node's connection."""
    return node.refused if messages.has_current_codes(node) else messages.is_node_refusal(node.message)


def has_left(node: types.Node) -> bool:
    """Report whether a worker removed its tasks and networks and left, and no copy of it has called since."""
    is_down = node.state == types.NODE_STATE_DOWN
    return is_down and absence_of(node) == types.ABSENCE_LEFT and not is_refused(node)
