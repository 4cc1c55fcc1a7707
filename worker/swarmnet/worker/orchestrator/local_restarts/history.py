"""What a worker remembers of a task's runs, and the rule for starting the task again without a leader."""

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.orchestrator import restarts
from swarmnet.core.orchestrator.slots.updates import EXITED

MIN_DELAY_S: Final = 3.0
"""Lets a worker find a leader that exists, and paces a task that keeps failing."""
_MAX_BACKOFF_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class History:
    """One task's past. The times are of its latest run, on the monotonic clock, which outlasts a worker."""

    restarts: types.LocalRestarts = field(default_factory=types.LocalRestarts)
    running_at: float | None = None
    ended_at: float | None = None
    rejections: int = 0
    """The number of consecutive earlier runs that could not start."""
    was_reported: bool = False
    """True once a leader may have heard of an end, and so may have replaced the task."""
    before: History | None = None
    """The history before the last counted restart, until that restart is seen to have had an outcome."""

    def without_lost_restart(self, status: TaskStatus, adopted_run: int | None) -> History:
        """Take back a restart that a worker counted, but died before carrying out.

        The next worker finds the end of an earlier run then, which must not count a second time.
        """
        if self.before is None or adopted_run is None or not _is_own_end(status):
            return self
        is_lost = adopted_run < self.restarts.count
        return replace(self.before, was_reported=self.was_reported) if is_lost else self

    def observe(self, status: TaskStatus, now: float) -> History:
        """Return the history with the time of a run's start or end, or itself if neither is news."""
        if status.state == types.TASK_STATE_RUNNING and self.running_at is None:
            return replace(self, running_at=now, before=None)
        if status.state > types.TASK_STATE_RUNNING and self.ended_at is None:
            return replace(self, ended_at=now, before=None if _is_own_end(status) else self.before)
        return self

    def due_at(self, task: types.Task) -> float:
        """Return when an ended task may start again. Rejections back off, as each may ask a registry."""
        backoff_s = min(MIN_DELAY_S * 2.0 ** min(self.rejections, 10), _MAX_BACKOFF_S)
        return (self.ended_at or 0) + max(restarts.delay_s(task, task.spec.restart), backoff_s)

    def restarted(self, task: types.Task, end: TaskStatus, boot_time: float) -> History:
        """Return the history at the start of the next run. `boot_time` is the clock's zero in Unix time."""
        ended_at = self.ended_at or 0
        counted = restarts.add_local(
            self.restarts,
            task,
            cause=end.message or "the command ended",
            ended_at=boot_time + ended_at,
            ran_s=0 if self.running_at is None else ended_at - self.running_at,
        )
        rejections = self.rejections + 1 if end.state == types.TASK_STATE_REJECTED else 0
        return History(
            self.restarts if end.host_fault else counted,
            rejections=rejections,
            was_reported=self.was_reported,
            before=self.before if end.host_fault else replace(self, before=None),
        )

    def obstacle(
        self,
        task: types.Task,
        end: TaskStatus,
        *,
        earlier: types.RestartAttempts,
        blob_ids: Collection[str],
        boot_time: float,
    ) -> str:
        """Return why an ended task must stay down, or "". `earlier` is what its slot's other tasks used."""
        spec = task.spec
        if end.state not in EXITED or end.host_restarted:
            return "it was stopped"
        used = earlier, restarts.local_attempts(self.restarts, task.spec_version)
        if not end.host_fault and not restarts.allows(
            spec.restart, end.state, boot_time + (self.ended_at or 0), used
        ):
            if restarts.allows(spec.restart, end.state, 0, ()):
                return f"it has used up --restart-max-attempts {spec.restart.max_attempts}"
            return "its --restart-condition does not allow it"
        if self.was_reported and (spec.stateful or spec.addresses):
            return "a manager may know that it ended, and it must never run twice"
        if any(each.id not in blob_ids for each in (*spec.secrets, *spec.configs)):
            return "this worker no longer has its secrets or configs"
        return ""


def _is_own_end(status: TaskStatus) -> bool:
    """Report whether a run has ended in a way that makes the next start count as a restart."""
    return status.state > types.TASK_STATE_RUNNING and not status.host_fault
