"""Docker's restart policy, which decides whether and when an ended task is replaced."""

import math
from collections.abc import Iterable, Sequence
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import RESTART_DELAY_S
from swarmnet.core.text.timestamps import seconds

_FAILED_STATES: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
_ATTEMPT_STATES: Final = (*_FAILED_STATES, types.TASK_STATE_COMPLETE)
_HOST_FAULT_DELAY_S: Final = 0.5
"""It lets the host's condition arrive, and bounds the rate of attempts if none does."""
_LONGEST_CAUSE: Final = 300
_MAX_RUNS: Final = 32
_MAX_TIMES: Final = 1000
_MAX_PASSED_TIMES: Final = 10_000


def may_restart(task: types.Task, slot_tasks: Iterable[types.Task], policy: types.RestartPolicy) -> bool:
    """Report whether the restart policy allows an ended task to be replaced.

    `slot_tasks` holds all tasks of its slot. An interrupted task did not fail, and is always replaced.
    """
    if _was_interrupted(task):
        return True
    used = earlier_attempts(task, slot_tasks, policy), local_attempts(task.local_restarts, task.spec_version)
    return allows(policy, task.state, seconds(task.state_at), used)


def allows(
    policy: types.RestartPolicy, state: int, ended_at: float, used: Iterable[types.RestartAttempts]
) -> bool:
    """Report whether a run that ended in `state` may be followed by another, after the attempts in `used`.

    An attempt that appears to have ended later, because of clock skew, is outside the policy's window.
    """
    if policy.condition == types.RESTART_CONDITION_NONE:
        return False
    if policy.condition == types.RESTART_CONDITION_ON_FAILURE and state not in _FAILED_STATES:
        return False
    if window_s := seconds(policy.window):
        count = sum(0 <= ended_at - earlier < window_s for each in used for earlier in each.ended_at)
    else:
        count = sum(each.count for each in used)
    return not policy.max_attempts or count + (state in _ATTEMPT_STATES) <= policy.max_attempts


def earlier_attempts(
    task: types.Task, slot_tasks: Iterable[types.Task], policy: types.RestartPolicy
) -> types.RestartAttempts:
    """Return the attempts that the slot used for the same spec version before this task."""
    if task.HasField("earlier_attempts") or not policy.max_attempts:
        return task.earlier_attempts
    # 0.8.0 created it, and has kept the other tasks to be counted.
    others = (e for e in slot_tasks if e.meta.id != task.meta.id and e.spec_version == task.spec_version)
    return _sum(map(_own_attempts, others), policy)


def attempts_for_next(task: types.Task, slot_tasks: Sequence[types.Task]) -> types.RestartAttempts:
    """Return the `earlier_attempts` of a task that is about to join these."""
    policy = task.spec.restart
    last = next((each for each in reversed(slot_tasks) if each.spec_version == task.spec_version), None)
    used = () if last is None else (earlier_attempts(last, slot_tasks, policy), _own_attempts(last))
    return _sum(used, policy, since=seconds(task.state_at) - seconds(policy.window))


def _own_attempts(task: types.Task) -> types.RestartAttempts:
    local = local_attempts(task.local_restarts, task.spec_version)
    ends = [seconds(task.state_at)] if task.state in _ATTEMPT_STATES and not task.host_fault else []
    return types.RestartAttempts(count=local.count + len(ends), ended_at=[*local.ended_at, *ends])


def _sum(
    used: Iterable[types.RestartAttempts], policy: types.RestartPolicy, since: float = -math.inf
) -> types.RestartAttempts:
    count, times = 0, list[float]()
    for each in used:
        count += each.count
        times += (time for time in each.ended_at if time >= since)
    most = min(policy.max_attempts, _MAX_PASSED_TIMES)
    return types.RestartAttempts(count=count, ended_at=times[-most:] if seconds(policy.window) else ())


def local_attempts(restarts: types.LocalRestarts, spec_version: int) -> types.RestartAttempts:
    return restarts.attempts if restarts.spec_version == spec_version else types.RestartAttempts()


def add_local(
    restarts: types.LocalRestarts, task: types.Task, *, cause: str, ended_at: float, ran_s: float
) -> types.LocalRestarts:
    """Return a task's restarts in place, with one more."""
    used, policy = local_attempts(restarts, task.spec_version), task.spec.restart
    has_times = policy.max_attempts and seconds(policy.window)
    times = [*used.ended_at, ended_at][-policy.max_attempts :] if has_times else []
    added = types.LocalRestarts(
        count=restarts.count + 1,
        cause=cause,
        shortest_runs_s=sorted([*restarts.shortest_runs_s, ran_s]),
        spec_version=task.spec_version,
        attempts=types.RestartAttempts(count=used.count + 1, ended_at=times),
    )
    return bounded(added)


def bounded(restarts: types.LocalRestarts) -> types.LocalRestarts:
    """Return a copy that is small enough to store, whatever a worker has reported."""
    used = restarts.attempts
    return types.LocalRestarts(
        count=restarts.count,
        cause=restarts.cause[:_LONGEST_CAUSE],
        shortest_runs_s=filter(math.isfinite, restarts.shortest_runs_s[:_MAX_RUNS]),
        spec_version=restarts.spec_version,
        attempts=types.RestartAttempts(
            count=min(used.count, restarts.count), ended_at=filter(math.isfinite, used.ended_at[-_MAX_TIMES:])
        ),
    )


def delay_s(task: types.Task, policy: types.RestartPolicy) -> float:
    """Return the delay in seconds before an ended task's replacement may start."""
    if task.host_fault and task.reason == types.TASK_REASON_VOLUME:  # it may be rejected for a long time
        return RESTART_DELAY_S
    if _was_interrupted(task):
        return _HOST_FAULT_DELAY_S if task.host_fault else 0.0
    return seconds(policy.delay) if policy.HasField("delay") else RESTART_DELAY_S


def _was_interrupted(task: types.Task) -> bool:
    """Report whether the task ended because its node was lost, or its host restarted or was sick."""
    return task.state == types.TASK_STATE_ORPHANED or task.host_restarted or task.host_fault
