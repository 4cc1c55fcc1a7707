"""A task's name, states and ports as shown to operators."""

import shlex
from collections.abc import Iterable

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import wording
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.task_reasons import reason_of


def task_name(service: str, slot: int, node_id: str) -> str:
    """Return a task's display name: `web.1`, or `agent.NODE_ID` for a global service."""
    return f"{service}.{slot or node_id}"


def state_name(state: types.TaskState.ValueType) -> str:
    """Return a state's display name, such as `Running` for TASK_STATE_RUNNING."""
    return types.TaskState.Name(state).removeprefix("TASK_STATE_").capitalize()


def starting_message(check_output: str) -> str:
    """Return the message of a task whose process runs but has not passed its health check."""
    return f"{wording.TASK_STARTING}: {check_output}" if check_output else wording.TASK_STARTING


def task_message(task: types.Task) -> str:
    """Return the task's message. One that exited with 0 has none of its own."""
    return task.message or ("the command ended with 0" if task.state == types.TASK_STATE_COMPLETE else "")


def is_starting(task: types.Task) -> bool:
    """Report whether the task's process runs but has not passed its health check."""
    return task.state == types.TASK_STATE_PREPARING and reason_of(task) == types.TASK_REASON_STARTING


def shown_state(task: types.Task) -> str:
    """Return the display name of a task's current state, including `Unreachable` and docker's `Starting`."""
    if task.unreachable:
        return "Unreachable"
    return "Starting" if is_starting(task) else state_name(task.state)


def desired_state(task: types.Task) -> types.TaskState.ValueType:
    """Return the desired state as docker shows it, which is COMPLETE instead of RUNNING for a job's task."""
    to_run = task.desired_state == types.TASK_STATE_RUNNING
    return types.TASK_STATE_COMPLETE if to_run and is_job(task.spec) else task.desired_state


def published_on_node(task: types.Task) -> list[types.PublishedPort]:
    """Return the task's host-mode published ports, or none if the task is not running."""
    if task.state != types.TASK_STATE_RUNNING:
        return []
    return [port for port in task.spec.endpoint.ports if port.mode == types.PUBLISH_MODE_HOST]


def restarts_hint(task: types.Task) -> str:
    """Say how often and why a task restarted in place, or return "" if it never did."""
    if not (count := task.local_restarts.count):
        return ""
    times = "once" if count == 1 else f"{count} times"
    which = "" if task.desired_state <= types.TASK_STATE_RUNNING else f"the earlier task {task.meta.id} "
    return f"{which}restarted {times} without a leader (last cause: {task.local_restarts.cause})"


def describe_left_behind(volumes: Iterable[str], hostname: str) -> str:
    return f"its data in volume {', '.join(volumes)} stayed behind on node {hostname}"


def return_advice(spec: types.ServiceSpec | None, node: types.Node, volume: str) -> str:
    """Return how a slot gets back to the data that it has left on a node. Its service may be gone."""
    from swarmnet.core.orchestrator.constraints import allowed  # deferred for start-up time

    if spec is None:
        how = "constrain a service to that node"
    elif not allowed(spec.constraints, node):
        how = "change the service's constraints to select that node"
    elif spec.replicas > 1:
        how = "stop the service and copy it (`swarmnet volume inspect` shows the paths)"
    else:
        choose = f"swarmnet volume choose --node {node.meta.id} {shlex.join([volume, f'{spec.name}.1'])}"
        how = f"make that node available, scale the service to zero, run `{choose}`, and scale it up again"
    return (
        f"To go back to that older copy, {how}. "
        f"Otherwise delete it with `swarmnet volume rm --node {node.meta.id} {shlex.quote(volume)}`."
    )
