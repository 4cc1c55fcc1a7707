"""Docker's restart policy, which decides whether and when an ended task is replaced."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import RESTART_DELAY_S
from swarmnet.core.text.timestamps import seconds

_FAILED_STATES: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)


def may_restart(task: types.Task, slot_tasks: Iterable[types.Task], policy: types.RestartPolicy) -> bool:
    """Report whether the restart policy allows an ended task to be replaced.

    `slot_tasks` holds all tasks of its slot. An interrupted task did not fail, and is always replaced. An
    earlier task counts towards `max_attempts` if it has the same spec version and ended within the policy's
    window before this one. One that appears to have ended later, because of clock skew, is outside the
    window.
    """
    if _was_interrupted(task):
        return True
    if policy.condition == types.RESTART_CONDITION_NONE:
        return False
    if policy.condition == types.RESTART_CONDITION_ON_FAILURE and task.state not in _FAILED_STATES:
        return False
    if not policy.max_attempts:
        return True
    window_s, ended_at = seconds(policy.window), seconds(task.state_at)
    ended = sum(
        earlier.state in (*_FAILED_STATES, types.TASK_STATE_COMPLETE)
        and earlier.spec_version == task.spec_version
        and (not window_s or 0 <= ended_at - seconds(earlier.state_at) < window_s)
        for earlier in slot_tasks
    )
    return ended <= policy.max_attempts


def delay_s(task: types.Task, policy: types.RestartPolicy) -> float:
    """Return the delay in seconds before an ended task's replacement may start."""
    if _was_interrupted(task):
        return 0.0
    return seconds(policy.delay) if policy.HasField("delay") else RESTART_DELAY_S


def _was_interrupted(task: types.Task) -> bool:
    """Report whether the task ended because its node was lost or its host restarted."""
    return task.state == types.TASK_STATE_ORPHANED or task.host_restarted
