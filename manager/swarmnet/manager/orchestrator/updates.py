"""Rolling updates: which places of a service get their new task next, and what to do when new ones fail.

    UPDATING ──► COMPLETED              every new task ran, and none failed while it was watched
        │
        ├──► PAUSED                     too many failed; the next update of the service goes on
        └──► ROLLBACK_STARTED ──► ROLLBACK_COMPLETED | ROLLBACK_PAUSED

`step` is a function of the service, its tasks and the time. There is no other memory of an update: whoever
leads next goes on where the last leader was, and nothing is begun twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import UPDATE_MONITOR_S, UPDATE_PACE_S
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.orchestrator.tasks import is_ended, is_wanted

_BACK: Final = frozenset(
    {
        types.UPDATE_STATE_ROLLBACK_STARTED,
        types.UPDATE_STATE_ROLLBACK_PAUSED,
        types.UPDATE_STATE_ROLLBACK_COMPLETED,
    }
)
_MOVING: Final = frozenset({types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED})
_PAUSED: Final = frozenset({types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED})
_ENDED_BY_ITSELF: Final = frozenset(
    {types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED}
)


@dataclass(slots=True)
class Place:
    """A slot of a replicated service or a node of a global one, with its tasks, oldest first."""

    slot: int = 0
    node_id: str = ""
    tasks: list[types.Task] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Step:
    """What a service's update does now: `replace` these places' tasks, and be like `service` from now on if
    there is one. `due`: when to look again though nothing changed."""

    replace: Sequence[Place] = ()
    service: types.Service | None = None
    due: float | None = None


def is_moving(service: types.Service) -> bool:
    """Whether its tasks are being replaced."""
    return service.update_status.state in _MOVING


def is_paused(service: types.Service) -> bool:
    return service.update_status.state in _PAUSED


def is_unproven(service: types.Service) -> bool:
    """Whether it has a spec that not all of its tasks ever had, and another one to go back to."""
    forward = service.update_status.state in (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_PAUSED)
    return forward and service.HasField("previous_spec")


def specs_held(service: types.Service) -> Sequence[types.ServiceSpec]:
    """The specs that have to stay possible: what they refer to is not removed. Until an update is over it may
    be rolled back by itself; after that somebody has to ask for it, and is told what is gone."""
    over = not (is_moving(service) or is_paused(service))
    return [service.spec] if over else [service.spec, service.previous_spec]


def policy_of(service: types.Service) -> types.UpdatePolicy:
    back = service.update_status.state in _BACK
    return service.spec.rollback if back else service.spec.update


def making(spec: types.ServiceSpec) -> types.ServiceSpec:
    """The part of a spec that a task is made of: where that is the same, tasks can stay as they are."""
    out = types.ServiceSpec()
    out.CopyFrom(spec)
    ports = [port for port in spec.endpoint.ports if port.mode == types.PUBLISH_MODE_HOST]
    for name in (*_ABOUT_THE_SERVICE, *_ABOUT_NODES):
        out.ClearField(name)
    if ports:
        out.endpoint.ports.extend(ports)
    return out


_ABOUT_THE_SERVICE: Final = (
    "mode",
    "replicas",
    "max_concurrent",
    "labels",
    "restart",
    "update",
    "rollback",
    "endpoint",
    "aliases",
    "registry_auth",
    "as_given",
    "sent",
)
_ABOUT_NODES: Final = ("constraints", "placement_preferences", "max_replicas_per_node")


def needs_update(old: types.ServiceSpec, new: types.ServiceSpec) -> bool:
    """Whether tasks of the old spec may have to go: they are made otherwise, or their nodes may not do.

    With another restart policy they stay, and get the new version: their former failures are no attempts.
    """
    return making(old) != making(new) or any(
        getattr(old, name) != getattr(new, name) for name in ("restart", *_ABOUT_NODES)
    )


def begin(service: types.Service, now: float) -> None:
    """Have the tasks replaced by those of the spec that the service has by now."""
    service.spec_version += 1
    status = types.UpdateStatus(state=types.UPDATE_STATE_UPDATING, started_at=stamp(now))
    service.update_status.CopyFrom(status)


def roll_back(service: types.Service, now: float, message: str) -> None:
    """Have the tasks replaced by those of the spec before; the service has one."""
    service.spec.CopyFrom(service.previous_spec)
    service.ClearField("previous_spec")
    begin(service, now)
    service.update_status.state = types.UPDATE_STATE_ROLLBACK_STARTED
    service.update_status.message = message


def step(
    service: types.Service,
    places: Sequence[Place],
    now: float,
    obstacle: Callable[[types.Service], str] = lambda service: "",
) -> Step:
    """The next step of an update that is moving. `obstacle` has the service's previous spec fit the swarm as
    it is, or says why that cannot come back."""
    policy = policy_of(service)
    looked = [_look(place, service.spec_version) for place in places]
    early = [
        task for each in places for task in each.tasks if failed_early(task, service) and is_wanted(task)
    ]
    failures = service.update_status.failures + len(early)
    if failures > policy.max_failure_ratio * len(places):
        changed = _after_failures(service, policy, _name(early), now, obstacle)
        if changed is not None:
            return Step(service=changed)
    waiting = [place for place, seen in zip(places, looked, strict=True) if seen.outdated]
    if waiting:
        return _replace(waiting, looked, policy, now)
    if any(seen.settled_at is None for seen in looked if not seen.kept):
        return Step()
    end = max((seen.settled_at or 0 for seen in looked), default=0) + monitor_s(policy)
    return Step(due=end) if now < end else Step(service=_completed(service, now))


def catch_up(service: types.Service, places: Sequence[Place], now: float) -> Step:
    """The next step for places that an update has passed by, and that are back after it: those of nodes that
    were paused. They are replaced at the update's pace, and change nothing about how the update ended."""
    looked = [_look(place, service.spec_version) for place in places]
    return _replace(list(filter(partial(is_behind, service), places)), looked, policy_of(service), now)


def is_behind(service: types.Service, place: Place) -> bool:
    """Whether the place has tasks that are to run, and all of them are of an earlier spec."""
    versions = {task.spec_version for task in place.tasks if is_wanted(task)}
    return bool(versions) and service.spec_version not in versions


def _replace(
    waiting: Sequence[Place], looked: Iterable[_Seen], policy: types.UpdatePolicy, now: float
) -> Step:
    """Replaces waiting places, as many as there is room for beside those that are busy."""
    delay_s = max(seconds(policy.delay), min(monitor_s(policy), UPDATE_PACE_S))
    busy = [seen for seen in looked if seen.is_busy(now, delay_s)]
    later = [seen.settled_at + delay_s for seen in busy if seen.settled_at is not None]
    room = len(waiting) if not policy.parallelism else max(0, policy.parallelism - len(busy))
    return Step(replace=sorted(waiting, key=_runs)[:room], due=min(later, default=None))


def failed_early(task: types.Task, service: types.Service) -> bool:
    """Whether the task was made by the service's update, and did not last as long as new tasks are
    watched."""
    if task.spec_version != service.spec_version or task.kept or not is_ended(task):
        return False
    failed = task.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
    if task.state == types.TASK_STATE_COMPLETE:
        failed = service.spec.restart.condition == types.RESTART_CONDITION_ANY
    lasted_s = seconds(task.state_at) - seconds(task.started_at) if task.HasField("started_at") else 0
    return failed and lasted_s <= monitor_s(policy_of(service))


def monitor_s(policy: types.UpdatePolicy) -> float:
    return seconds(policy.monitor) if policy.HasField("monitor") else UPDATE_MONITOR_S


@dataclass(frozen=True, slots=True)
class _Seen:
    """`settled_at`: when a task of the newest spec first ran or failed there; `kept`: it was there before."""

    outdated: bool
    settled_at: float | None
    kept: bool

    def is_busy(self, now: float, delay_s: float) -> bool:
        if self.outdated or self.kept:
            return False
        return self.settled_at is None or now < self.settled_at + delay_s


def _look(place: Place, version: int) -> _Seen:
    newest = [task for task in place.tasks if task.spec_version == version]
    return _Seen(
        outdated=not any(map(is_wanted, newest)),
        settled_at=min(_settled(task for task in newest if not task.kept), default=None),
        kept=all(task.kept for task in newest),
    )


def _settled(tasks: Iterable[types.Task]) -> Iterator[float]:
    """When each task first ran or failed. One that was lost with its node, or has to leave it, does not
    count: its successor is waited for."""
    for task in tasks:
        if task.state in _ENDED_BY_ITSELF:
            yield seconds(task.started_at if task.HasField("started_at") else task.state_at)
        elif is_wanted(task) and not is_ended(task) and task.HasField("started_at"):
            yield seconds(task.started_at)


def _runs(place: Place) -> bool:
    """Whether a task runs there. Places where nothing runs come first: there is nothing to lose."""
    return any(task.state == types.TASK_STATE_RUNNING and is_wanted(task) for task in place.tasks)


def _name(failed: Sequence[types.Task]) -> str:
    return f"task {failed[-1].meta.id}" if failed else "new tasks"


def _after_failures(
    service: types.Service,
    policy: types.UpdatePolicy,
    what: str,
    now: float,
    obstacle: Callable[[types.Service], str],
) -> types.Service | None:
    """The service as it goes on; None: the update goes on as if nothing had happened."""
    if policy.failure_action == types.FAILURE_ACTION_CONTINUE:
        return None
    changed = types.Service()
    changed.CopyFrom(service)
    status = changed.update_status
    back = status.state in _BACK
    why = f"due to failure or early termination of {what}"
    if (
        policy.failure_action == types.FAILURE_ACTION_ROLLBACK
        and not back
        and service.HasField("previous_spec")
    ):
        if not (lost := obstacle(changed)):
            roll_back(changed, now, f"update rolled back {why}")
            return changed
        why += f", and not rolled back: {lost}"
    status.state = types.UPDATE_STATE_ROLLBACK_PAUSED if back else types.UPDATE_STATE_PAUSED
    status.message = f"{'rollback' if back else 'update'} paused {why}"
    return changed


def _completed(service: types.Service, now: float) -> types.Service:
    changed = types.Service()
    changed.CopyFrom(service)
    status = changed.update_status
    back = status.state in _BACK
    status.state = types.UPDATE_STATE_ROLLBACK_COMPLETED if back else types.UPDATE_STATE_COMPLETED
    status.message = f"{'rollback' if back else 'update'} completed"
    status.completed_at.CopyFrom(stamp(now))
    return changed
