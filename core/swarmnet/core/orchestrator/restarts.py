"""Whether and when a task that ended gets a successor: the service's restart policy, as docker has it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import RESTART_DELAY_S
from swarmnet.core.text.timestamps import seconds

WAITS: Final = "waits for its restart delay"
"""The message of a successor until it may start."""
_BADLY: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)


def may_restart(task: types.Task, place: Iterable[types.Task], policy: types.RestartPolicy) -> bool:
    """Whether the task gets a successor. `place`: all tasks of its place. An orphaned task did not fail: it
    gets a successor whatever the policy says.

    Attempts count if they have the task's spec version and ended within the policy's window before it. An
    attempt that seems to have ended after it, because a clock was ahead, does not count.
    """
    if task.state == types.TASK_STATE_ORPHANED:
        return True
    if policy.condition == types.RESTART_CONDITION_NONE:
        return False
    if policy.condition == types.RESTART_CONDITION_ON_FAILURE and task.state not in _BADLY:
        return False
    if not policy.max_attempts:
        return True
    window_s, ended_at = seconds(policy.window), seconds(task.state_at)
    ended = sum(
        former.state in (*_BADLY, types.TASK_STATE_COMPLETE)
        and former.spec_version == task.spec_version
        and (not window_s or 0 <= ended_at - seconds(former.state_at) < window_s)
        for former in place
    )
    return ended <= policy.max_attempts


def delay_s(task: types.Task, policy: types.RestartPolicy) -> float:
    """How long to wait, from now, until the successor starts."""
    if task.state == types.TASK_STATE_ORPHANED:
        return 0.0
    return seconds(policy.delay) if policy.HasField("delay") else RESTART_DELAY_S
