"""Simulated workers that immediately do what the state asks, and helpers to update a service on them."""

from collections.abc import Iterable

from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.slots import updates
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.manager.orchestrator import allocator, reaper, scheduler

LOOPS = (
    trusting_orchestrator().plan,
    allocator.Allocator().plan,
    scheduler.Scheduler().plan,
    reaper.Reaper().plan,
)
BAD = "X=bad"
"""Tasks with this in their environment fail as soon as they run."""
HOPELESS = "X=hopeless"
"""Tasks with this in their environment never start."""


def policy(**fields: object) -> types.UpdatePolicy:
    made = types.UpdatePolicy(parallelism=1, monitor=duration(5))
    made.MergeFrom(types.UpdatePolicy(**fields))  # type: ignore[arg-type]
    return made


def work(state: State, now: float) -> bool:
    """Move each task to its next state. Report whether any task changed."""
    moved = False
    for task in local.tasks(state):
        if is_on_node(task) and (to := _next_state(task)) != task.state:
            local.edit(state, types.Task, task.meta.id, lambda t, to=to: _set_state(t, to, now))  # type: ignore[misc]
            moved = True
    return moved


def _next_state(task: types.Task) -> types.TaskState.ValueType:
    if task.desired_state > types.TASK_STATE_RUNNING:
        return types.TASK_STATE_SHUTDOWN
    if task.state == types.TASK_STATE_RUNNING:
        return types.TASK_STATE_FAILED if BAD in task.spec.env else types.TASK_STATE_RUNNING
    return types.TASK_STATE_REJECTED if HOPELESS in task.spec.env else types.TASK_STATE_RUNNING


def _set_state(task: types.Task, to: types.TaskState.ValueType, now: float) -> None:
    task.state = to
    task.state_at.CopyFrom(stamp(now))
    if to == types.TASK_STATE_RUNNING:
        task.started_at.CopyFrom(stamp(now))


def rest(state: State, now: float) -> float | None:
    """Run the loops and workers until nothing changes. Return when a loop wants to run again."""
    while True:
        due = local.settle(state, *LOOPS, now=now)
        if not work(state, now):
            return due


def finish(state: State, now: float) -> float:
    """Run until the update completes or pauses, and return that time."""
    while updates.is_in_progress(web(state)):
        due = rest(state, now)
        if due is None:
            break
        now = max(now, due)
    return now


def update(state: State, now: float, env: Iterable[str] = ("X=new",)) -> None:
    def change(service: types.Service) -> None:
        service.previous_spec.CopyFrom(service.spec)
        service.spec.env[:] = env
        updates.begin(service, now)

    local.edit(state, types.Service, "svc-web", change)


def web(state: State) -> types.Service:
    service = state.get(types.Service, "svc-web")
    assert service is not None
    return service


def running(state: State) -> dict[int, list[str]]:
    """Return the first environment variable of each running task, by slot."""
    slots: dict[int, list[str]] = {}
    for task in local.tasks(state):
        if task.state == types.TASK_STATE_RUNNING and task.desired_state == types.TASK_STATE_RUNNING:
            slots.setdefault(task.slot, []).append((*task.spec.env, "")[0])
    return dict(sorted(slots.items()))
