"""Progress of a service towards its desired number of running tasks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, TypeAlias

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.progress import newer_of
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.restarts import RESTART_DELAY_MESSAGE, may_restart
from swarmnet.core.orchestrator.task_display import shown_state, state_name, task_name

_LISTED_TASKS: Final = 20
"""Maximum number of tasks listed individually. Above it only the total is shown, as in docker."""
_BAR_WIDTH: Final = 50
_FAILED: Final = frozenset({types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED, types.TASK_STATE_ORPHANED})


_IN_PROGRESS: Final = (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED)
_Place: TypeAlias = tuple[int, str]
"""A task's position in its service: (slot, "") or, for a global service, (0, node ID)."""


class Convergence:
    """Progress of a service. It is done when every slot has a running task and there are no extra tasks.

    With `update`, the rolling update must also have finished, or the rollback if `back` is set. `done` raises
    FailedPrecondition if the update pauses or rolls back, or if a task will not be restarted.
    """

    kinds = (control_pb2.OBJECT_KIND_SERVICE, control_pb2.OBJECT_KIND_TASK)

    def __init__(self, service_id: str, *, update: bool = False, back: bool = False) -> None:
        self.service_id = service_id
        self.watched, self._back = update, back
        """`watched` is true during a rolling update, in which the managers monitor new tasks themselves."""
        self._service = types.Service()
        self._requested: types.ServiceSpec | None = None
        self._desired = 0
        self._tasks: dict[str, types.Task] = {}
        self._reason = ""
        """The managers' reason for rolling the service back."""
        self._history = _History()
        self._shown: list[str] = []
        self._consistent = True
        """False in the middle of a transaction's events, when a task may be gone before its successor
        appears.
        """

    @classmethod
    def of_update(cls, service: types.Service) -> Convergence:
        """Track a service as returned by UpdateService.

        A change that replaces no tasks starts no rolling update, so an earlier update's result is ignored.
        """
        convergence = cls(service.meta.id, update=service.update_status.state in _IN_PROGRESS)
        convergence._requested = service.spec
        return convergence

    def load(self, manager: Manager) -> None:
        view = manager.GetService(control_pb2.GetRequest(ref=self.service_id))
        request = control_pb2.ListTasksRequest(services=[self.service_id])
        tasks = manager.ListTasks(request).tasks
        self._service, self._desired = view.service, view.desired + view.completed
        self._tasks = {task.meta.id: task for task in tasks}
        self._consistent = True

    def apply_event(self, event: control_pb2.WatchEvent) -> None:
        self._consistent = event.index > 0
        removed = event.action == control_pb2.WatchEvent.REMOVED
        if event.HasField("service") and event.service.meta.id == self.service_id:
            if removed:
                raise NotFound(f"service {self._service.spec.name} was removed")
            before, self._service = self._service, newer_of(self._service, event.service)
            if self._service.spec_version != before.spec_version:
                self._history = _History()
        elif event.HasField("task") and event.task.service_id == self.service_id:
            if removed:
                self._tasks.pop(event.task.meta.id, None)
            else:
                self._tasks[event.task.meta.id] = newer_of(self._tasks.get(event.task.meta.id), event.task)
                self._history.record_failure(event.task)

    def done(self) -> bool:
        if not self._consistent:
            return False
        if self.watched and self._is_updating():
            return False
        places = self._places()
        self._check_restartable(places.values())
        return len(places) == self._wanted() == sum(map(self._is_converged, places.values()))

    def _check_restartable(self, tasks: Iterable[types.Task]) -> None:
        """Raise FailedPrecondition if a task has ended and its restart policy allows no restart."""
        for task in tasks:
            if task.state < types.TASK_STATE_COMPLETE or self._is_converged(task):
                continue
            same_place = [each for each in self._tasks.values() if _place(each) == _place(task)]
            if not may_restart(task, same_place, self._service.spec.restart):
                name, why = self._service.spec.name, task.message or state_name(task.state).lower()
                raise FailedPrecondition(
                    f"task {task_name(name, task.slot, task.node_id)} will not be restarted: {why}",
                    hint=f"Run `swarmnet service logs {name}` to see its output, and "
                    f"`swarmnet service update --force {name}` to restart it.",
                )

    def _is_updating(self) -> bool:
        status, name = self._service.update_status, self._service.spec.name
        if status.state in (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED):
            what = "rollback" if status.state == types.UPDATE_STATE_ROLLBACK_PAUSED else "update"
            raise FailedPrecondition(
                f"service {what} paused: {status.message}{self._undone()}",
                hint=f"Run `swarmnet service ps {name}` to see why. Resume with `swarmnet service update "
                f"{name}`, "
                f"or revert with `swarmnet service rollback {name}`.",
            )
        if status.state == types.UPDATE_STATE_ROLLBACK_COMPLETED and not self._back:
            raise FailedPrecondition(
                f"service rolled back: {self._reason or status.message}{self._undone()}",
                hint=f"Run `swarmnet service ps {name}` to see why.",
            )
        if status.state == types.UPDATE_STATE_ROLLBACK_STARTED:
            self._reason = status.message
        return status.state in _IN_PROGRESS

    def _undone(self) -> str:
        """Return the changes of access that an automatic rollback made, as the end of a message."""
        from swarmnet.core.orchestrator.access_changes import describe_service_changes

        spec = self._service.spec
        changes = describe_service_changes(self._requested or spec, spec, rollback=True)
        return "".join(f"; {each}" for each in changes)

    def lines(self, *, bars: bool) -> list[str]:
        if self._consistent:
            self._shown = self._lines(bars=bars)
        return self._shown

    def _lines(self, *, bars: bool) -> list[str]:
        places, wanted = self._places(), self._wanted()
        running = {place for place, task in places.items() if self._is_converged(task)}
        lines = [f"rollback: {self._reason}"] if self._reason and not self._back else []
        converged = len(running if bars else self._history.record_started(running) & places.keys())
        lines.append(f"overall progress: {converged} out of {wanted} tasks")
        if wanted > _LISTED_TASKS:
            return [*lines, *self._history.last_failure()]
        names = sorted(places)
        for i in range(max(wanted, len(names))):
            task = places[names[i]] if i < len(names) else None
            name = f"{i + 1}/{wanted}" if task is None or not task.node_id or task.slot else task.node_id[:12]
            lines.append(
                f"{name}: {self._terminal_line(task) if bars else self._plain_line(task)}".rstrip(": ")
            )
        return lines

    def _places(self) -> dict[_Place, types.Task]:
        """Return the newest task that should run in each slot, or on each node for a global service."""
        live = [task for task in self._tasks.values() if task.desired_state == types.TASK_STATE_RUNNING]
        if self.watched or is_job(self._service.spec):
            live = [task for task in live if task.spec_version == self._service.spec_version]
        return {_place(task): task for task in sorted(live, key=_age)}

    def _is_converged(self, task: types.Task) -> bool:
        """Report whether the task has completed and needs no restart, or is running and not a job's."""
        done, spec = task.state == types.TASK_STATE_COMPLETE, self._service.spec
        if is_job(spec):
            return done
        return _is_running(task) or (done and spec.restart.condition != types.RESTART_CONDITION_ANY)

    def _wanted(self) -> int:
        if self._service.spec.mode in REPLICATED:
            return self._service.spec.replicas
        if self.watched and self._service.update_status.state not in _IN_PROGRESS:
            return len(self._places())  # the remaining outdated tasks are on paused nodes
        return max(self._desired, len(self._places()))

    def _terminal_line(self, task: types.Task | None) -> str:
        """Return a task's line for a terminal: a progress bar, or the reason why it is not running."""
        if task is None:
            return ""
        word, reason = shown_state(task).lower(), _own_reason(task)
        if not reason and (failed := self._failure_before(task)):
            reason = f"failed: {failed}"
        if reason and not _is_running(task):
            return f"{word:<9} {reason}"
        if failures := self._history.failures_of(
            _place(task)
        ):  # keep failures visible long enough to be read
            return f"{word:<9} after it {failures}"
        filled = _BAR_WIDTH * min(task.state, types.TASK_STATE_RUNNING) // types.TASK_STATE_RUNNING
        return f"{word:<9} [{'=' * filled + '>':<{_BAR_WIDTH + 1}}]"

    def _plain_line(self, task: types.Task | None) -> str:
        """Return a task's line for non-terminal output, which changes on failures but not on each step."""
        if task is None:
            return "starting"
        word = shown_state(task).lower()
        reason = "" if _is_running(task) or task.state in _FAILED else _own_reason(task)
        if reason:
            return f"{word}: {reason}"
        if failures := self._history.failures_of(_place(task)):
            return failures
        if _is_running(task) or self._is_converged(task):
            return word
        failed = task.message if task.state in _FAILED else self._failure_before(task)
        return f"failed: {failed}" if failed else "starting"

    def _failure_before(self, task: types.Task) -> str:
        """Return the error of the previous task in the same slot, or an empty string if it did not fail."""
        before = [each for each in self._tasks.values() if _place(each) == _place(task) and each is not task]
        last = max(before, key=_age, default=task)
        return last.message if last.state in _FAILED else ""


class _History:
    """The task starts and failures seen in a service's slots, so that progress output never goes back."""

    def __init__(self) -> None:
        self._up: set[_Place] = set()
        self._failed: dict[str, types.Task] = {}

    def record_started(self, places: Iterable[_Place]) -> AbstractSet[_Place]:
        """Record that tasks run in the slots `places`, and return all slots in which a task has ever run."""
        self._up.update(places)
        return self._up

    def record_failure(self, task: types.Task) -> None:
        if task.state in _FAILED:
            self._failed.setdefault(task.meta.id, task)

    def failures_of(self, place: _Place) -> str:
        return _failures([each for each in self._failed.values() if _place(each) == place])

    def last_failure(self) -> Iterable[str]:
        """Yield one summary line of failures, for services with too many tasks to list."""
        if self._failed:
            failed = list(self._failed.values())
            last = failed[-1]
            yield f"{task_name(last.spec.name, last.slot, last.node_id)}: {_failures(failed)}"


def _failures(failed: Sequence[types.Task]) -> str:
    if not failed:
        return ""
    times = f" {len(failed)} times" if len(failed) > 1 else ""
    return f"failed{times}: {failed[-1].message or state_name(failed[-1].state).lower()}"


def _own_reason(task: types.Task) -> str:
    """Return the task's status message, or "" if the message only reports a restart delay."""
    return "" if task.message == RESTART_DELAY_MESSAGE else task.message


def _is_running(task: types.Task) -> bool:
    return task.state == types.TASK_STATE_RUNNING


def _place(task: types.Task) -> _Place:
    return (task.slot, "" if task.slot else task.node_id)


def _age(task: types.Task) -> tuple[int, int]:
    return (task.meta.created_at.ToNanoseconds(), task.meta.version)
