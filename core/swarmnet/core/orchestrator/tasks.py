"""Predicates on task and node states, shared by the control loops."""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types


def is_attachment(task: types.Task) -> bool:
    """Report whether the task is a network attachment, which has no service (attachments.py)."""
    return not task.service_id


def is_ended(task: types.Task) -> bool:
    """Report whether the task is in a terminal state."""
    return task.state >= types.TASK_STATE_COMPLETE


def is_wanted(task: types.Task) -> bool:
    """Report whether the task's desired state is RUNNING or earlier, regardless of its actual state."""
    return task.desired_state <= types.TASK_STATE_RUNNING


def is_running(task: types.Task) -> bool:
    """Report whether the task is known to run. An unreachable one may run too."""
    return task.state == types.TASK_STATE_RUNNING and not task.unreachable


def waiting_message(task_id: str) -> str:
    """Return the status message of a task that waits for the task `task_id` to stop."""
    return f"waits until task {task_id} has stopped"


def is_in_doubt(node: types.Node | None) -> bool:
    """Report whether the leader does not hear a node, but the fault may be its own.

    Nodes that wait for an operator do not count.
    """
    return (
        node is not None
        and node.state == types.NODE_STATE_UNKNOWN
        and not (node.stranded or node.unconfirmed)
    )


def is_lost(node: types.Node | None) -> bool:
    """Report whether a node's tasks must be orphaned: the node was removed, is down, was fenced for missing a
    key rotation, was force-drained, or has become a manager.
    """
    return (
        node is None
        or node.fenced
        or node.drained_by_force
        or node.state == types.NODE_STATE_DOWN
        or node.role == types.ROLE_MANAGER
    )
