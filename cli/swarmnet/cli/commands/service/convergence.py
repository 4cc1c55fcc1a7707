"""A service on its way to as many running tasks as it should have."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, TypeAlias

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.follow import later
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.restarts import WAITS, may_restart
from swarmnet.core.orchestrator.task_display import state_word, task_name

_LISTED_TASKS: Final = 20
"""The most tasks that are listed: of more, only the number is shown, as docker does."""
_BAR_WIDTH: Final = 50
_FAILED: Final = frozenset({types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED, types.TASK_STATE_ORPHANED})


_MOVING: Final = (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED)
_Place: TypeAlias = tuple[int, str]
"""A slot, or a node's id."""


class Convergence:
    """Done when every slot that should be there has a running task, and no other task is wanted to run.

    With `update` also its update is over, or its rollback, `back`. FailedPrecondition when it ends otherwise,
    or a task has ended for good.
    """

    kinds = (control_pb2.OBJECT_KIND_SERVICE, control_pb2.OBJECT_KIND_TASK)

    def __init__(self, service_id: str, *, update: bool = False, back: bool = False) -> None:
        self.service_id = service_id
        self.watched, self._back = update, back
        """Whether the managers watch new tasks for a while before they say that the update is done."""
        self._service = types.Service()
        self._desired = 0
        self._tasks: dict[str, types.Task] = {}
        self._reason = ""
        """Why the managers roll the service back, if nobody asked for that here."""
        self._log = _Log()
        self._shown: list[str] = []
        self._whole = True
        """Whether all of the last change was told: before that, a task may be gone without a successor."""

    @classmethod
    def of_update(cls, service: types.Service) -> Convergence:
        """Follows a service after the answer to an update. What replaces no task begins no update, and how an
        earlier one ended is no news."""
        return cls(service.meta.id, update=service.update_status.state in _MOVING)

    def load(self, manager: Manager) -> None:
        view = manager.GetService(control_pb2.GetRequest(ref=self.service_id))
        request = control_pb2.ListTasksRequest(services=[self.service_id])
        tasks = manager.ListTasks(request).tasks
        self._service, self._desired = view.service, view.desired + view.completed
        self._tasks = {task.meta.id: task for task in tasks}
        self._whole = True

    def absorb(self, event: control_pb2.WatchEvent) -> None:
        self._whole = event.index > 0
        removed = event.action == control_pb2.WatchEvent.REMOVED
        if event.HasField("service") and event.service.meta.id == self.service_id:
            if removed:
                raise NotFound(f"service {self._service.spec.name} was removed meanwhile")
            before, self._service = self._service, later(self._service, event.service)
            if self._service.spec_version != before.spec_version:
                self._log = _Log()
        elif event.HasField("task") and event.task.service_id == self.service_id:
            if removed:
                self._tasks.pop(event.task.meta.id, None)
            else:
                self._tasks[event.task.meta.id] = later(self._tasks.get(event.task.meta.id), event.task)
                self._log.note(event.task)

    def done(self) -> bool:
        if not self._whole:
            return False
        if self.watched and self._is_updating():
            return False
        places = self._places()
        self._check_chances(places.values())
        return len(places) == self._wanted() == sum(map(self._is_there, places.values()))

    def _check_chances(self, tasks: Iterable[types.Task]) -> None:
        """FailedPrecondition for a task that is given up, by the rule of the managers: waiting for it would
        never end."""
        for task in tasks:
            if task.state < types.TASK_STATE_COMPLETE or self._is_there(task):
                continue
            same_place = [each for each in self._tasks.values() if _place(each) == _place(task)]
            if not may_restart(task, same_place, self._service.spec.restart):
                name, why = self._service.spec.name, task.message or state_word(task.state).lower()
                raise FailedPrecondition(
                    f"task {task_name(name, task.slot, task.node_id)} is not started again: {why}",
                    hint=f"`swarmnet service logs {name}` has what it wrote. "
                    f"`swarmnet service update --force {name}` starts it anew.",
                )

    def _is_updating(self) -> bool:
        status, name = self._service.update_status, self._service.spec.name
        if status.state in (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED):
            what = "rollback" if status.state == types.UPDATE_STATE_ROLLBACK_PAUSED else "update"
            raise FailedPrecondition(
                f"service {what} paused: {status.message}",
                hint=f"`swarmnet service ps {name}` says why. `swarmnet service update {name}` goes on, "
                f"`swarmnet service rollback {name}` goes back.",
            )
        if status.state == types.UPDATE_STATE_ROLLBACK_COMPLETED and not self._back:
            raise FailedPrecondition(
                f"service rolled back: {self._reason or status.message}",
                hint=f"`swarmnet service ps {name}` says why.",
            )
        if status.state == types.UPDATE_STATE_ROLLBACK_STARTED:
            self._reason = status.message
        return status.state in _MOVING

    def lines(self, *, bars: bool) -> list[str]:
        if self._whole:
            self._shown = self._lines(bars=bars)
        return self._shown

    def _lines(self, *, bars: bool) -> list[str]:
        places, wanted = self._places(), self._wanted()
        running = {place for place, task in places.items() if self._is_there(task)}
        lines = [f"rollback: {self._reason}"] if self._reason and not self._back else []
        there = len(running if bars else self._log.come_up(running) & places.keys())
        lines.append(f"overall progress: {there} out of {wanted} tasks")
        if wanted > _LISTED_TASKS:
            return [*lines, *self._log.last_failure()]
        names = sorted(places)
        for i in range(max(wanted, len(names))):
            task = places[names[i]] if i < len(names) else None
            name = f"{i + 1}/{wanted}" if task is None or not task.node_id or task.slot else task.node_id[:12]
            lines.append(f"{name}: {self._draw(task) if bars else self._tell(task)}".rstrip(": "))
        return lines

    def _places(self) -> dict[_Place, types.Task]:
        """The newest task that should run in each slot (of a global service: on each node)."""
        live = [task for task in self._tasks.values() if task.desired_state == types.TASK_STATE_RUNNING]
        if self.watched or is_job(self._service.spec):
            live = [task for task in live if task.spec_version == self._service.spec_version]
        return {_place(task): task for task in sorted(live, key=_age)}

    def _is_there(self, task: types.Task) -> bool:
        """Whether the task runs, or has done what it had to do."""
        done, spec = task.state == types.TASK_STATE_COMPLETE, self._service.spec
        if is_job(spec):
            return done
        return _runs(task) or (done and spec.restart.condition != types.RESTART_CONDITION_ANY)

    def _wanted(self) -> int:
        if self._service.spec.mode in REPLICATED:
            return self._service.spec.replicas
        if self.watched and self._service.update_status.state not in _MOVING:
            return len(self._places())  # what is of another spec now is on nodes that are paused
        return max(self._desired, len(self._places()))

    def _draw(self, task: types.Task | None) -> str:
        """The text for a terminal: how far the task is, or what keeps it."""
        if task is None:
            return ""
        word, reason = state_word(task.state).lower(), _own_reason(task)
        if not reason and (failed := self._failure_before(task)):
            reason = f"failed: {failed}"
        if reason and not _runs(task):
            return f"{word:<9} {reason}"
        if failures := self._log.failures_of(_place(task)):  # else the reason is gone before it is read
            return f"{word:<9} after it {failures}"
        filled = _BAR_WIDTH * min(task.state, types.TASK_STATE_RUNNING) // types.TASK_STATE_RUNNING
        return f"{word:<9} [{'=' * filled + '>':<{_BAR_WIDTH + 1}}]"

    def _tell(self, task: types.Task | None) -> str:
        """The text for a log, which gets a line for each failure, and none for each step of the next try."""
        if task is None:
            return "starting"
        word = state_word(task.state).lower()
        reason = "" if _runs(task) or task.state in _FAILED else _own_reason(task)
        if reason:
            return f"{word}: {reason}"
        if failures := self._log.failures_of(_place(task)):
            return failures
        if _runs(task) or self._is_there(task):
            return word
        failed = task.message if task.state in _FAILED else self._failure_before(task)
        return f"failed: {failed}" if failed else "starting"

    def _failure_before(self, task: types.Task) -> str:
        """Why the task's predecessor ended, if it failed."""
        before = [each for each in self._tasks.values() if _place(each) == _place(task) and each is not task]
        last = max(before, key=_age, default=task)
        return last.message if last.state in _FAILED else ""


class _Log:
    """What was seen in a service's places, so that lines that were written stay."""

    def __init__(self) -> None:
        self._up: set[_Place] = set()
        self._failed: dict[str, types.Task] = {}

    def come_up(self, places: Iterable[_Place]) -> AbstractSet[_Place]:
        """All places where a task ever ran, now with `places`."""
        self._up.update(places)
        return self._up

    def note(self, task: types.Task) -> None:
        if task.state in _FAILED:
            self._failed.setdefault(task.meta.id, task)

    def failures_of(self, place: _Place) -> str:
        return _failures([each for each in self._failed.values() if _place(each) == place])

    def last_failure(self) -> Iterable[str]:
        """One line for all tasks together, where there are too many for a line each."""
        if self._failed:
            failed = list(self._failed.values())
            last = failed[-1]
            yield f"{task_name(last.spec.name, last.slot, last.node_id)}: {_failures(failed)}"


def _failures(failed: Sequence[types.Task]) -> str:
    if not failed:
        return ""
    times = f" {len(failed)} times" if len(failed) > 1 else ""
    return f"failed{times}: {failed[-1].message or state_word(failed[-1].state).lower()}"


def _own_reason(task: types.Task) -> str:
    """The task's message, unless it only says that the task waits because the one before failed: why that one
    failed is worth more."""
    return "" if task.message == WAITS else task.message


def _runs(task: types.Task) -> bool:
    return task.state == types.TASK_STATE_RUNNING


def _place(task: types.Task) -> _Place:
    return (task.slot, "" if task.slot else task.node_id)


def _age(task: types.Task) -> tuple[int, int]:
    return (task.meta.created_at.ToNanoseconds(), task.meta.version)
