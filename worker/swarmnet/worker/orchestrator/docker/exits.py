"""The rule for whether a container exited by itself or went down with its host.

The exit code cannot tell: a database exits with 0 when the engine stops it. The task's holder can, because it
outlives a container that exits by itself, and is killed as soon as the engine stops.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

State = Mapping[str, Any]
"""A container's State, as the engine shows it."""

_UNOBSERVED: Final = 255
"""The exit code that a starting engine gives the containers that vanished while it was down."""
_TOGETHER_S: Final = 2.0
"""How much later than a task a stopping engine may kill the task's holder."""


def went_down_with_host(task: State, holder: State | None, shutdown_at: float | None) -> bool:
    """Judge a container whose host has restarted since it started, or began to shut down at `shutdown_at`."""
    ended_at = time_of(task, "FinishedAt")
    if shutdown_at is not None and ended_at < shutdown_at and task["ExitCode"] != _UNOBSERVED:
        return False
    if task["ExitCode"] == _UNOBSERVED or (task["ExitCode"] and shutdown_at is not None):
        return True
    if holder is None or holder["Running"] or holder["ExitCode"] == _UNOBSERVED:
        return False
    return time_of(holder, "FinishedAt") <= ended_at + _TOGETHER_S


def time_of(state: State, key: str) -> float:
    return datetime.fromisoformat(state[key]).timestamp()
