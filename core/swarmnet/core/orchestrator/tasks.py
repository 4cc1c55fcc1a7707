"""Predicates on task states, shared by the control loops."""

from swarmnet.api.v1 import types_pb2 as types


def is_attachment(task: types.Task) -> bool:
    """Report whether the task is a network attachment, which has no service (attachments.py)."""
    return not task.service_id


def is_placed(task: types.Task) -> bool:
    """Report whether the task was assigned to a node, even if it has ended since."""
    return task.state >= types.TASK_STATE_ASSIGNED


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
