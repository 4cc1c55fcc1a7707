"""Restarts services' tasks in place while the worker has no leader.

When a task exits, the worker either tells the managers or restarts it. A restarted task keeps its id and
addresses, so peers need nothing from a manager, and the managers see a task that never stopped, with a count
of its restarts. `states.decide` chooses; this module gathers its inputs and keeps the results.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, TypeVar

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.orchestrator.leader_contact import Alone, Connected, Contact, Refused, Unconfirmed
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.worker.orchestrator.assigned import TaskAssignment
from swarmnet.worker.orchestrator.local_restarts.history import MIN_DELAY_S, History
from swarmnet.worker.orchestrator.local_restarts.history_files import HistoryFiles
from swarmnet.worker.orchestrator.local_restarts.states import (
    Delayed,
    Due,
    End,
    Examining,
    Reported,
    Running,
    Situation,
    Starting,
    State,
    Withheld,
    decide,
)
from swarmnet.worker.orchestrator.task_spec import has_ended

log = structlog.get_logger()

T = TypeVar("T")

_RECONNECT_S: Final = 0.5
"""The wait after a session ends. It also defers restarts to a pass that has the session's last assignment."""


class _Ping(NamedTuple):
    sent_at: float
    answer: asyncio.Task[None]


@dataclass(slots=True)
class _Record:
    """A task's state, and the inquiries about its latest end."""

    state: State = field(default_factory=Starting)
    ping: _Ping | None = None
    storage_check: asyncio.Task[str] | None = None

    def cancel_ping(self) -> None:
        if self.ping is not None:
            self.ping.answer.cancel()
            self.ping = None

    def cancel_inquiries(self) -> None:
        self.cancel_ping()
        if self.storage_check is not None:
            self.storage_check.cancel()
            self.storage_check = None


class Restarter:
    """Keeps the state of each service's task, and says which to start again: none before `set_contact`.

    `find_shared` says why a task's storage forbids it. `wake` requests a reconciliation pass. `ping`
    returns once the session has proved to be alive. `state_since` dates a task's state, which a slow pass
    sees late. `adopted_run` says which run of a task the previous worker process has left.
    """

    def __init__(
        self,
        histories: HistoryFiles,
        find_shared: Callable[[types.Task], Coroutine[Any, Any, str]],
        wake: Callable[[], None],
        ping: Callable[[], Coroutine[Any, Any, None]],
        *,
        state_since: Callable[[str], float],
        adopted_run: Callable[[str], int | None],
    ) -> None:
        self._histories, self._find_shared, self._wake = histories, find_shared, wake
        self._ping, self._state_since, self._adopted_run = ping, state_since, adopted_run
        self._contact: Contact = Refused()
        self._search_s = MIN_DELAY_S
        """How long to look for a leader. A new process needs longer than one that has just had a session."""
        self._searched_until: float | None = None
        """None until the first pass after the contact has changed."""
        self._records = defaultdict[str, _Record](_Record)
        self.due: frozenset[str] = frozenset()
        """The ids of the tasks to start in this pass."""

    def set_contact(self, contact: Contact) -> None:
        """Record what the session has found out about the leader."""
        if contact == self._contact:
            return
        self._contact, self._searched_until = contact, None
        if isinstance(contact, Connected):
            self._search_s = _RECONNECT_S
        for record in self._records.values():
            record.cancel_ping()  # it tested the previous session
        self._wake()

    def review(self, assignment: TaskAssignment, known: Mapping[str, TaskStatus], now: float) -> None:
        """Bring the tasks' states and histories up to date with their statuses in `known`."""
        if self._searched_until is None:
            self._searched_until = now + self._search_s
        situation = Situation(self._contact, self._searched_until, now, _boot_time())
        present = assignment.tasks.keys() & known.keys()
        self._histories.keep_only(assignment.tasks)
        for task_id in self._records.keys() - present:
            self._records.pop(task_id).cancel_inquiries()
        due = []
        for task_id in present:
            record, status = self._records[task_id], known[task_id]
            if isinstance(record.state, Running) and _is_running(status):
                continue
            if _is_kept_running(assignment.tasks[task_id].task):
                self._review_task(record, status, assignment, situation)
            if isinstance(record.state, Due):
                due.append(task_id)
        self.due = frozenset(due)

    def _review_task(
        self, record: _Record, status: TaskStatus, assignment: TaskAssignment, situation: Situation
    ) -> None:
        task_id = status.task_id
        saved = self._histories.get(task_id)
        # Without a history, an earlier worker may have reported the end.
        history = saved or History(was_reported=not _is_running(status))
        history = history.without_lost_restart(status, self._adopted_run(task_id))
        history = history.observe(status, min(situation.now, self._state_since(task_id)))
        if has_ended(status):
            record.state = decide(_end_of(record, status, history, assignment, situation.now), situation)
        else:
            record.state = Running() if _is_running(status) else Starting()
        if isinstance(record.state, Reported):  # saved before the report, which may be the process's last act
            history = replace(history, was_reported=True)
        if history != saved:
            self._histories.put(task_id, history)
        self._inquire(record, assignment.tasks[task_id].task, situation.now)

    def _inquire(self, record: _Record, task: types.Task, now: float) -> None:
        """Start the inquiries that the task's state waits for, and cancel the others."""
        match record.state:
            case Examining() | Delayed() | Due():
                if isinstance(self._contact, Connected) and record.ping is None:
                    record.ping = _Ping(now, self._start(self._ping()))
                if isinstance(record.state, Examining) and record.storage_check is None:
                    record.storage_check = self._start(self._find_shared(task))
            case Reported(obstacle) if obstacle:
                record.cancel_ping()  # the storage check stays, since the obstacle may be its result
            case _:
                record.cancel_inquiries()

    def _start(self, inquiry: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        job = asyncio.create_task(inquiry)
        job.add_done_callback(lambda _: self._wake())
        return job

    def record_start(self, task: types.Task, end: TaskStatus | None) -> None:
        """Record that a task is about to start: for the first time, or again after `end`."""
        task_id = task.meta.id
        if (history := self._histories.get(task_id)) is None:
            if _is_kept_running(task):
                self._histories.put(task_id, History())
        elif end is not None:
            self._histories.put(task_id, history := history.restarted(task, end, _boot_time()))
            self._records.pop(task_id).cancel_inquiries()
            log.warning("restarting task without a leader", task=task_id, count=history.restarts.count)

    def restarts_of(self, task_id: str) -> types.LocalRestarts | None:
        history = self._histories.get(task_id)
        return history.restarts if history is not None and history.restarts.count else None

    def for_report(self, status: TaskStatus) -> TaskStatus:
        """Return the status for the managers. A new stream sends it before a leader accepts the session."""
        if isinstance(self._state_of(status.task_id), Withheld):  # managers ignore a step back
            status = TaskStatus(task_id=status.task_id, state=types.TASK_STATE_PREPARING)
        if (restarts := self.restarts_of(status.task_id)) is None:
            return status
        counted = TaskStatus(local_restarts=restarts)
        if status.state == types.TASK_STATE_PREPARING:  # the managers still show it as running
            counted.hint = "it is starting again, and gets no requests until it is healthy"
        counted.MergeFrom(status)
        return counted

    def outlook(self, task: types.Task) -> str:
        """Say whether an ended task will start again. If that is not up to the worker, return ""."""
        if not isinstance(self._contact, Alone | Unconfirmed):
            return ""
        if is_job(task.spec):
            return "only a leader continues a job"
        match self._state_of(task.meta.id):
            case Reported(obstacle) if obstacle:
                return f"not restarted, because {obstacle}"
            case Examining():
                return "waiting for its mounts to be examined"
            case Delayed() | Due():
                return "it restarts after its delay"
            case _:
                return ""

    def next_deadline(self, now: float) -> float | None:
        """Return the earliest end of a restart delay after `now`, if there is one."""
        states = (record.state for record in self._records.values())
        ends = (state.due_at for state in states if isinstance(state, Delayed | Due))
        return min((end for end in ends if end > now), default=None)

    def close(self) -> None:
        for record in self._records.values():
            record.cancel_inquiries()

    def _state_of(self, task_id: str) -> State | None:
        return self._records[task_id].state if task_id in self._records else None


def _end_of(
    record: _Record, status: TaskStatus, history: History, assignment: TaskAssignment, now: float
) -> End:
    assigned = assignment.tasks[status.task_id]
    return End(
        assigned.task,
        status,
        history,
        assigned.earlier_attempts,
        assignment.blobs,
        is_wanted=assigned.should_run and assignment.may_restart,
        shared_storage=_result_of(record.storage_check) if assigned.task.spec.mounts else "",
        pinged_at=record.ping.sent_at if record.ping else now,
        is_ping_answered=record.ping is not None and record.ping.answer.done(),
    )


def _result_of(storage_check: asyncio.Task[str] | None) -> str | None:
    """Return what `find_shared` has found, or None until it has ended. Its failure keeps the task down."""
    if storage_check is None or not storage_check.done():
        return None
    if error := storage_check.exception():
        return f"its mounts cannot be examined: {error}"
    return storage_check.result()


def _is_kept_running(task: types.Task) -> bool:
    """Report whether a task is a service's, as opposed to a job's or a command of `swarmnet run`."""
    return bool(task.service_id) and not is_job(task.spec)


def _is_running(status: TaskStatus) -> bool:
    return status.state == types.TASK_STATE_RUNNING


def _boot_time() -> float:
    return time.time() - asyncio.get_running_loop().time()
