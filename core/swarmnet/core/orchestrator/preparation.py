"""The preparation of a stop-first successor, during which its predecessor keeps serving.

    NEEDS_NODE ──scheduler──► REQUESTED ──worker──► READY ──predecessor ends──► assigned
        ▲                         │   └──worker──► FAILED, and the task is REJECTED
        └──the node no longer fits┘

The successor stays unassigned throughout, so the two tasks never run together. The scheduler skips REQUESTED
if there is nothing to fetch. A successor that needs what its predecessor holds is READY without a node.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.task_reasons import reason_of, set_task_message
from swarmnet.core.orchestrator.tasks import is_placed, is_wanted, waiting_message

NEEDS_NODE: Final = types.PREPARATION_STATE_NEEDS_NODE
REQUESTED: Final = types.PREPARATION_STATE_REQUESTED
READY: Final = types.PREPARATION_STATE_READY
FAILED: Final = types.PREPARATION_STATE_FAILED
_OBSTACLES: Final = (types.TASK_REASON_NO_NODE, types.TASK_REASON_VOLUME, types.TASK_REASON_ADDRESS)


class Succession(NamedTuple):
    """A task that is still wanted, and the successor that prepares to replace it."""

    old: types.Task
    new: types.Task


def find_succession(wanted: Sequence[types.Task]) -> Succession | None:
    """Return the succession among a slot's wanted tasks, which come oldest first."""
    if len(wanted) != 2 or not wanted[1].preparation.state or wanted[1].after != wanted[0].meta.id:
        return None
    return Succession(*wanted)


def is_preparing(task: types.Task) -> bool:
    """Report whether a task has begun a preparation, and still waits to be assigned."""
    return task.HasField("preparation") and is_wanted(task) and not is_placed(task)


def promised_node(task: types.Task | None) -> str:
    """Return the id of the node that keeps room for an unassigned task, or ""."""
    return task.preparation.node_id if task is not None and is_preparing(task) else ""


def requested_node(task: types.Task | None) -> str:
    """Return the id of the node that has yet to get a task's image ready, or ""."""
    return promised_node(task) if task is not None and task.preparation.state == REQUESTED else ""


def is_blocked(task: types.Task) -> bool:
    """Report whether a successor could not start even if its predecessor stopped. Its message says why."""
    return task.preparation.state == NEEDS_NODE and reason_of(task) in _OBSTACLES


def was_assigned(task: types.Task) -> bool:
    """Report whether a node was ever told to run a task. A failed preparation names a node that was not."""
    return is_placed(task) and task.preparation.state != FAILED


def set_requested(task: types.Task, node: types.Node, progress: str = "") -> None:
    task.preparation.state, task.preparation.node_id = REQUESTED, node.meta.id
    message = ": ".join(filter(None, [f"waits until node {node.hostname} has its image", progress]))
    set_task_message(task, message, types.TASK_REASON_PREDECESSOR)


def set_ready(task: types.Task, node_id: str) -> None:
    task.preparation.state, task.preparation.node_id = READY, node_id
    set_task_message(task, waiting_message(task.after), types.TASK_REASON_PREDECESSOR)
