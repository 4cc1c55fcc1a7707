"""A task as operators see it: what it is called, how far it is and is to be, and its ports."""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job


def task_name(service: str, slot: int, node_id: str) -> str:
    """What a task is called everywhere: `web.1`, or `agent.NODE_ID` if it is of a global service."""
    return f"{service}.{slot or node_id}"


def state_word(state: types.TaskState.ValueType) -> str:
    """`Running` for TASK_STATE_RUNNING."""
    return types.TaskState.Name(state).removeprefix("TASK_STATE_").capitalize()


def desired_state(task: types.Task) -> types.TaskState.ValueType:
    """The desired state as docker shows it: a job's task is to complete."""
    to_run = task.desired_state == types.TASK_STATE_RUNNING
    return types.TASK_STATE_COMPLETE if to_run and is_job(task.spec) else task.desired_state


def published_on_node(task: types.Task) -> list[types.PublishedPort]:
    """The ports of its node that lead to the task now."""
    if task.state != types.TASK_STATE_RUNNING:
        return []
    return [port for port in task.spec.endpoint.ports if port.mode == types.PUBLISH_MODE_HOST]
