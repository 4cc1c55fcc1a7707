"""Progress of a service towards its desired number of running tasks."""

import shlex
from collections.abc import Iterable
from typing import Final, Protocol, Self, TypeAlias

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.control import BlockingCall
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition, NotFound
from swarmnet.core.orchestrator.failure_advice import (
    blocked_advice,
    failure_advice,
    paused_advice,
    was_last_failure_a_crash,
)
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.mounts import is_single_writer
from swarmnet.core.orchestrator.restarts import may_restart
from swarmnet.core.orchestrator.service_health import has_completed
from swarmnet.core.orchestrator.task_display import state_name, task_message, task_name
from swarmnet.core.orchestrator.tasks import is_ended, is_running

SCHEDULING_S: Final = 1.0
"""The time in which the managers create a new global service's tasks, if any node is eligible."""
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)
_IN_PROGRESS: Final = (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED)
Place: TypeAlias = tuple[int, str]
"""A task's position in its service: (slot, "") or, for a global service, (0, node ID)."""


class Reader(Protocol):
    """The part of a blocking client that reads a service."""

    @property
    def GetService(self) -> BlockingCall[control_pb2.GetRequest, control_pb2.ServiceView]: ...  # noqa: N802
    @property
    def ListTasks(self) -> BlockingCall[control_pb2.ListTasksRequest, control_pb2.ListTasksResponse]: ...  # noqa: N802


class Convergence:
    """Progress of a service. It is done when every slot has a running task and there are no extra tasks.

    With `update`, the rolling update must also have finished, or the rollback if `back` is set. `done` raises
    FailedPrecondition if the update pauses or rolls back, or if a task will not be restarted or needs a
    Docker engine that no worker has.

    A task's change has only its own place classified again, so an event costs the same in any service.
    """

    kinds = (control_pb2.OBJECT_KIND_SERVICE, control_pb2.OBJECT_KIND_TASK)

    def __init__(self, service_id: str, *, update: bool = False, back: bool = False) -> None:
        self.service_id = service_id
        self.watched, self._back = update, back
        """`watched` is true during a rolling update, in which the managers monitor new tasks themselves."""
        self._service = types.Service()
        self._requested: types.ServiceSpec | None = None
        self.health = control_pb2.ServiceHealth()
        """The managers' verdict when the service was last read."""
        self._desired = 0
        self._uncounted: set[Place] = set()
        """The places that were unreachable when `_desired` was read, which omits them."""
        self._tasks: dict[str, types.Task] = {}
        self._in_place: dict[Place, dict[str, types.Task]] = {}
        self._changed: set[Place] = set()
        """The places whose entries in the next five collections are out of date."""
        self._current: dict[Place, types.Task] = {}
        """The newest task that should run in each slot, or on each reachable node if global."""
        self._converged: set[Place] = set()
        self._given_up: set[Place] = set()
        """The places whose task has ended, and may not be restarted."""
        self._unsupported: set[Place] = set()
        """The places whose task has options that no worker supports."""
        self._lost: set[Place] = set()
        """The places that have become unreachable since `_desired` was read."""
        self._reason = ""
        """The managers' reason for rolling the service back."""
        self._consistent = True
        """False in the middle of a transaction's events, when a task may be gone before its successor
        appears.
        """

    @classmethod
    def of_update(cls, service: types.Service) -> Self:
        """Track a service as returned by UpdateService.

        A change that replaces no tasks starts no rolling update, so an earlier update's result is ignored.
        """
        state = service.update_status.state
        back = state == types.UPDATE_STATE_ROLLBACK_STARTED
        convergence = cls(service.meta.id, update=state in (*_IN_PROGRESS, *_PAUSED), back=back)
        convergence._requested = service.spec
        return convergence

    @property
    def service(self) -> types.Service:
        return self._service

    @property
    def tasks(self) -> Iterable[types.Task]:
        return self._tasks.values()

    def requests(self) -> tuple[control_pb2.GetRequest, control_pb2.ListTasksRequest]:
        """Return the requests for the service and the tasks that `take` needs."""
        return control_pb2.GetRequest(ref=self.service_id), control_pb2.ListTasksRequest(
            services=[self.service_id]
        )

    def load(self, manager: Reader) -> None:
        view, tasks = self.requests()
        self.take(manager.GetService(view), manager.ListTasks(tasks).tasks)

    def take(self, view: control_pb2.ServiceView, tasks: Iterable[types.Task]) -> None:
        self._service, self._desired = view.service, view.desired + view.completed
        self.health = view.health
        self._changed.update(self._in_place)
        self._tasks, self._in_place = {}, {}
        for task in tasks:
            self._put(task)
        self._uncounted = {place_of(task) for task in self._tasks.values() if task.unreachable}
        self._consistent = True

    def apply_event(self, event: control_pb2.WatchEvent) -> None:
        self._consistent = event.index > 0
        removed = event.action == control_pb2.WatchEvent.REMOVED
        if event.HasField("service") and event.service.meta.id == self.service_id:
            if removed:
                raise NotFound(f"service {self._service.spec.name} was removed")
            if event.service.meta.version >= self._service.meta.version:  # an event can be older than a read
                old, self._service = self._service, event.service
                if (old.spec_version, old.spec) != (event.service.spec_version, event.service.spec):
                    self._changed.update(self._in_place)
        elif event.HasField("task") and event.task.service_id == self.service_id:
            if removed:
                self._remove(event.task.meta.id)
            elif event.task.meta.version >= self._tasks.get(event.task.meta.id, event.task).meta.version:
                self._put(event.task)

    def _put(self, task: types.Task) -> None:
        id_, place = task.meta.id, place_of(task)
        if place_of(self._tasks.get(id_, task)) != place:
            self._remove(id_)
        self._tasks[id_] = self._in_place.setdefault(place, {})[id_] = task
        self._changed.add(place)

    def _remove(self, task_id: str) -> None:
        if (task := self._tasks.pop(task_id, None)) is not None:
            del self._in_place[place_of(task)][task_id]
            self._changed.add(place_of(task))

    def may_get_tasks(self) -> bool:
        """Report whether the service is done only because it is global and has no task yet."""
        return self._service.spec.mode not in REPLICATED and not self._tasks and self.done()

    def has_crashed(self) -> bool:
        """Report whether the service's last failure was a crash, which its logs may explain."""
        return was_last_failure_a_crash(self._tasks.values())

    def advice(self) -> str:
        """Return how to find out why the service has not converged."""
        return failure_advice(self._service.spec.name or self.service_id, crashed=self.has_crashed())

    def overdue(self) -> DeadlineExceeded:
        self._refresh()
        name, running = self._service.spec.name, len(self._converged)
        return DeadlineExceeded(
            f"service {name or self.service_id} has only {running} of {self._wanted()} tasks ready",
            hint=self.advice(),
        )

    def done(self) -> bool:
        if not self._consistent:
            return False
        is_updating = self.watched and self._is_updating()
        self._refresh()
        if self._unsupported:
            task, name = self._current[min(self._unsupported)], self._service.spec.name
            raise FailedPrecondition(
                f"task {task_name(name, task.slot, task.node_id)} cannot start: {task.message}",
                hint=blocked_advice(name)
                if is_updating
                else "Remove the option, or add a worker with --docker-host.",
            )
        if is_updating:
            return False
        if self._given_up:
            task = min((self._current[place] for place in self._given_up), key=age_of)
            name, why = self._service.spec.name, task_message(task) or state_name(task.state).lower()
            raise FailedPrecondition(
                f"task {task_name(name, task.slot, task.node_id)} will not be restarted: {why}",
                hint=f"{self.advice()} Restart it with "
                f"`swarmnet service update --force {shlex.quote(name)}`.",
            )
        return len(self._current) == self._wanted() == len(self._converged)

    def _is_updating(self) -> bool:
        status, name = self._service.update_status, self._service.spec.name
        if status.state in _PAUSED:
            what = "rollback" if status.state == types.UPDATE_STATE_ROLLBACK_PAUSED else "update"
            raise FailedPrecondition(
                f"service {what} paused: {status.message}{self._undone()}",
                hint=f"{self.advice()} {paused_advice(name)}",
            )
        if status.state == types.UPDATE_STATE_ROLLBACK_COMPLETED and not self._back:
            raise FailedPrecondition(
                f"service rolled back: {self._reason or status.message}{self._undone()}",
                hint=self.advice(),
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

    def _refresh(self) -> None:
        for place in self._changed:
            self._classify(place)
        self._changed.clear()

    def _classify(self, place: Place) -> None:
        self._current.pop(place, None)
        for places in self._converged, self._given_up, self._unsupported, self._lost:
            places.discard(place)
        tasks = self._in_place.get(place, {}).values()
        if place not in self._uncounted and any(each.unreachable for each in tasks):
            self._lost.add(place)
        if live := [*filter(self._should_run, tasks), *filter(self._holds_up_slot, tasks)]:
            task = self._current[place] = max(reversed(live), key=age_of)
            if self._is_converged(task):
                self._converged.add(place)
            elif is_ended(task) and not may_restart(task, tasks, self._service.spec.restart):
                self._given_up.add(place)
            elif task.lacks_engine and task.spec_version == self._service.spec_version:
                self._unsupported.add(place)

    def _should_run(self, task: types.Task) -> bool:
        if task.desired_state != types.TASK_STATE_RUNNING or (task.unreachable and not task.slot):
            return False
        needs_latest = self.watched or is_job(self._service.spec)
        return not needs_latest or task.spec_version == self._service.spec_version

    def _holds_up_slot(self, task: types.Task) -> bool:
        """Report whether a slot waits for this unreachable task, even if the task is outdated or surplus."""
        spec = self._service.spec
        is_kept = task.desired_state == types.TASK_STATE_RUNNING or spec.stateful or is_single_writer(spec)
        return bool(task.slot) and task.unreachable and is_kept

    def _is_converged(self, task: types.Task) -> bool:
        """Report whether the task has completed and needs no restart, or is running and not a job's."""
        spec = self._service.spec
        return has_completed(task, spec) or (is_running(task) and not is_job(spec))

    def _wanted(self) -> int:
        if self._service.spec.mode in REPLICATED:
            return self._service.spec.replicas
        if self.watched and self._service.update_status.state not in _IN_PROGRESS:
            return len(self._current)  # the remaining outdated tasks are on paused nodes
        return max(self._desired - len(self._lost), len(self._current))


def place_of(task: types.Task) -> Place:
    return (task.slot, "" if task.slot else task.node_id)


def age_of(task: types.Task) -> tuple[int, int]:
    return (task.meta.created_at.ToNanoseconds(), task.meta.version)
