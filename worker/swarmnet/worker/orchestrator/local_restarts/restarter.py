"""Restarts services' tasks in place while the worker has no leader.

An end is either reported or repaired. A repaired task keeps its id and addresses, so peers need nothing from
a manager, and the managers see a task that never stopped, with a count of its restarts.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from dataclasses import replace
from typing import Any, Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.differences import changed_keys
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.worker.orchestrator.assigned import AssignedTask, TaskAssignment
from swarmnet.worker.orchestrator.local_restarts.history import MIN_DELAY_S, History
from swarmnet.worker.orchestrator.local_restarts.history_files import HistoryFiles
from swarmnet.worker.orchestrator.task_spec import has_ended

log = structlog.get_logger()

_RECONNECT_S: Final = 0.5
"""The wait after a session ends. It also defers restarts to a pass that has the session's last assignment."""


class Restarter:
    """Decides which ends are withheld from the managers, and when those tasks start again.

    `find_shared` describes a task's shared storage, if any. `wake` requests a reconciliation pass. `ping`
    returns once the session has proved to be alive. `state_since` dates a task's state, which a slow pass
    sees late.
    """

    def __init__(
        self,
        histories: HistoryFiles,
        find_shared: Callable[[types.Task], Coroutine[Any, Any, str]],
        wake: Callable[[], None],
        ping: Callable[[], Coroutine[Any, Any, None]] | None = None,
        state_since: Callable[[str], float] = lambda task_id: math.inf,
    ) -> None:
        self._ping, self._state_since = ping, state_since
        self._pinged_at: dict[str, float] = {}
        self._pings: dict[str, asyncio.Task[None]] = {}
        self._histories, self._find_shared, self._wake = histories, find_shared, wake
        self._is_alone = False
        self._wait_s = MIN_DELAY_S
        self._not_before: float | None = None
        self._checks: dict[str, asyncio.Task[str]] = {}
        self._withheld: dict[str, float] = {}
        """When each task whose end is withheld may start; infinite while its storage is being examined."""
        self._obstacles: dict[str, str] = {}
        self._settled: dict[str, TaskStatus] = {}
        """The reviewed statuses of live tasks. Only another status can change their histories."""
        self.due: frozenset[str] = frozenset()
        """The ids of the tasks to start in this pass."""

    def set_alone(self, is_alone: bool) -> None:
        """Record whether this worker lacks a leader, and no manager has refused it."""
        if is_alone != self._is_alone:
            self._is_alone, self._not_before = is_alone, None
            _cancel_except(self._pings, ())
            self._wake()
        if not is_alone:
            self._wait_s = _RECONNECT_S

    def review(self, assignment: TaskAssignment, known: Mapping[str, TaskStatus], now: float) -> None:
        """Decide about each ended task. An end that is not withheld is first saved as reported."""
        self._histories.keep_only(assignment.tasks)
        if self._not_before is None:
            self._not_before = now + self._wait_s
        self._withheld, self._obstacles = {}, {}
        for task_id in self._settled.keys() - assignment.tasks.keys():
            del self._settled[task_id]
        for task_id in changed_keys(known, self._settled):
            status, assigned = known[task_id], assignment.tasks.get(task_id)
            self._settled.pop(task_id, None)
            if assigned is None or not _is_kept_running(assigned.task):
                continue
            saved = self._histories.get(task_id)
            # Without a history, an earlier worker may have reported the end.
            history = saved or History(was_reported=not _is_running(status))
            history = history.observe(status, min(now, self._state_since(task_id)))
            if has_ended(status):
                if assigned.should_run and assignment.may_restart:
                    self._review_end(assigned, status, history, assignment.blobs)
                if task_id not in self._withheld and not history.was_reported:
                    history = replace(history, was_reported=True)
            else:
                self._settled[task_id] = status
            if history is not saved:
                self._histories.put(task_id, history)
        _cancel_except(self._checks, self._withheld.keys() | self._obstacles.keys())
        _cancel_except(self._pings, self._withheld)
        self._pinged_at = {id_: self._pinged_at.get(id_, now) for id_ in self._pings}
        for (
            task_id,
            pinged_at,
        ) in self._pinged_at.items():  # however old the end, a leader gets time to answer
            self._withheld[task_id] = max(self._withheld[task_id], pinged_at + MIN_DELAY_S)
        self.due = frozenset(id_ for id_, due_at in self._withheld.items() if now >= due_at)

    def _review_end(
        self, assigned: AssignedTask, end: TaskStatus, history: History, blobs: Mapping[str, bytes]
    ) -> None:
        task, earlier = assigned.task, assigned.earlier_attempts
        obstacle = history.obstacle(task, end, earlier=earlier, blob_ids=blobs, boot_time=_boot_time())
        if not self._is_alone and (obstacle or history.was_reported or self._is_session_alive(end.task_id)):
            return
        if (found := obstacle or self._shared_storage(task)) is None:
            self._withheld[end.task_id] = math.inf
        elif found:
            self._obstacles[end.task_id] = found
        else:
            self._withheld[end.task_id] = max(history.due_at(task), self._not_before or 0)

    def _is_session_alive(self, task_id: str) -> bool:
        """Report whether a manager has answered since a task ended.

        A dead connection looks alive for seconds, and an end that was sent into it may still arrive.
        """
        if self._ping is None:
            return True
        if task_id not in self._pings:
            self._pings[task_id] = asyncio.create_task(self._ping())
            self._pings[task_id].add_done_callback(lambda _: self._wake())
        return self._pings[task_id].done()

    def _shared_storage(self, task: types.Task) -> str | None:
        """Return the result of `find_shared`, or None until there is one."""
        if not task.spec.mounts:
            return ""
        if (check := self._checks.get(task.meta.id)) is None:
            check = self._checks[task.meta.id] = asyncio.create_task(self._find_shared(task))
            check.add_done_callback(lambda _: self._wake())
        if not check.done():
            return None
        return f"its mounts cannot be examined: {error}" if (error := check.exception()) else check.result()

    def record_start(self, task: types.Task, end: TaskStatus | None) -> None:
        """Record that a task is about to start: for the first time, or again after `end`."""
        task_id = task.meta.id
        if (history := self._histories.get(task_id)) is None:
            if _is_kept_running(task):
                self._histories.put(task_id, History())
        elif end is not None:
            self._histories.put(task_id, history := history.restarted(task, end, _boot_time()))
            del self._withheld[task_id]
            self._checks.pop(task_id, None)
            _cancel_except(self._pings, self._withheld)
            log.warning("restarting task without a leader", task=task_id, count=history.restarts.count)

    def restarts_of(self, task_id: str) -> types.LocalRestarts | None:
        history = self._histories.get(task_id)
        return history.restarts if history is not None and history.restarts.count else None

    def for_report(self, status: TaskStatus) -> TaskStatus:
        """Return the status for the managers. A new stream sends it before a leader accepts the session."""
        if status.task_id in self._withheld:  # managers ignore a step back
            status = TaskStatus(task_id=status.task_id, state=types.TASK_STATE_PREPARING)
        if (restarts := self.restarts_of(status.task_id)) is None:
            return status
        counted = TaskStatus(local_restarts=restarts)
        if status.state == types.TASK_STATE_PREPARING:  # the managers still show it as running
            counted.hint = "it is starting again, and gets no requests until it is healthy"
        counted.MergeFrom(status)
        return counted

    def outlook(self, task: types.Task) -> str:
        """Say whether an ended task will start again. With a leader, return ""."""
        if not self._is_alone:
            return ""
        if is_job(task.spec):
            return "only a leader continues a job"
        if (task_id := task.meta.id) in self._obstacles:
            return f"not restarted, because {self._obstacles[task_id]}"
        if self._withheld.get(task_id) == math.inf:
            return "waiting for its mounts to be examined"
        return "it restarts after its delay" if task_id in self._withheld else ""

    def next_deadline(self, now: float) -> float | None:
        return min((each for each in self._withheld.values() if now < each < math.inf), default=None)

    def close(self) -> None:
        _cancel_except(self._checks, ())
        _cancel_except(self._pings, ())


def _cancel_except(jobs: dict[str, asyncio.Task[Any]], kept: Collection[str]) -> None:
    for task_id in jobs.keys() - kept:
        jobs.pop(task_id).cancel()


def _is_kept_running(task: types.Task) -> bool:
    """Report whether a task is a service's, as opposed to a job's or a command of `swarmnet run`."""
    return bool(task.service_id) and not is_job(task.spec)


def _is_running(status: TaskStatus) -> bool:
    return status.state == types.TASK_STATE_RUNNING


def _boot_time() -> float:
    return time.time() - asyncio.get_running_loop().time()
