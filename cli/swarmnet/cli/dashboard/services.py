"""The dashboard's list of services, with unhealthy ones first."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Literal, TypeAlias, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.view import replicas_text
from swarmnet.cli.dashboard.restarts import ENDED
from swarmnet.cli.dashboard.snapshot import memoized
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.orchestrator.modes import mode_name
from swarmnet.core.orchestrator.preparation import is_blocked
from swarmnet.core.orchestrator.task_display import shown_state
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.text.plain import plain
from swarmnet.core.text.timestamps import seconds


class TaskProblem(TypedDict):
    """A task that failed or is blocked from running."""

    task: str
    """The short task ID."""
    slot: int
    node: str
    """The node's hostname, or empty if the task is unassigned."""
    state: str
    ended: bool
    """True if the task ended without being asked to stop."""
    message: str
    at: float
    """Unix time of the task's last state change."""


ServiceState: TypeAlias = Literal["ok", "changing", "warning", "broken"]
"""The health of a service.

- broken: too few tasks are running, for a known reason.
- changing: tasks are starting or being updated.
- warning: enough tasks are running, but one failed recently or an update is paused.
"""


class Service(TypedDict):
    id: str
    name: str
    mode: str
    replicas: str
    """The REPLICAS column of `swarmnet service ls`."""
    image: str
    ports: list[str]
    networks: list[str]
    """The network IDs."""
    state: ServiceState
    update: str
    """The status of the last update, or empty if it needs no attention."""
    hints: list[str]
    """Reasons why running tasks may not respond, as in `swarmnet service ps`."""
    problems: list[TaskProblem]
    """Blocked and failed tasks, newest first."""
    restarts: Sequence[int]
    """Restart counts in each bucket of the last hour, or empty if there were none."""


_MAX_PROBLEMS: Final = 3
"""Maximum number of problem tasks shown per service."""
_RECENT_S: Final = 600.0
_WAIT_GRACE_S: Final = 10.0
"""Grace period before a waiting task counts as a problem. Every task waits briefly."""
_RANKS: Final = {"broken": 0, "warning": 0, "changing": 1, "ok": 1}
"""Sort order. A crash-looping service alternates between broken and warning, so both rank the same."""
_IN_PROGRESS: Final = (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED)
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)


def services(
    views: Sequence[control.ServiceView],
    tasks: Sequence[types.Task],
    nodes: Sequence[control.NodeView],
    restarts: Mapping[str, Sequence[int]],
    now_s: float,
) -> list[Service]:
    listed = []
    for view, entry in _described(views, tasks, nodes):
        service = entry.copy()
        service["restarts"] = restarts.get(service["id"], ())
        service["state"] = _state(view, service["problems"], now_s)
        listed.append(service)
    return sorted(listed, key=lambda each: _RANKS[each["state"]])


@memoized
def _described(
    views: Sequence[control.ServiceView], tasks: Sequence[types.Task], nodes: Sequence[control.NodeView]
) -> list[tuple[control.ServiceView, Service]]:
    """Return the time-independent part of each service's entry, sorted by name, the routing mesh last."""
    hostnames = {each.node.meta.id: each.node.hostname for each in nodes}
    affected = _problem_tasks(tasks)
    pairs = []
    for view in sorted(views, key=lambda each: (each.service.spec.mesh, each.service.spec.name)):
        problems = [_problem(each, hostnames) for each in affected.get(view.service.meta.id, ())]
        pairs.append((view, _service(view, problems)))
    return pairs


def _problem_tasks(tasks: Iterable[types.Task]) -> Mapping[str, list[types.Task]]:
    """Return the most recent blocked or failed tasks of each service."""
    affected: defaultdict[str, list[types.Task]] = defaultdict(list)
    for task in tasks:
        failed = task.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
        waiting = (
            task.state <= types.TASK_STATE_RUNNING
            and (not task.after or is_blocked(task))
            and task.message
            and reason_of(task) != types.TASK_REASON_RESTART_DELAY
        )
        if failed or waiting or task.unreachable:
            affected[task.service_id].append(task)
    return {id_: sorted(each, key=_age)[:_MAX_PROBLEMS] for id_, each in affected.items()}


def _age(task: types.Task) -> tuple[bool, float]:
    """Return a sort key that puts live tasks before ended ones, and newest first."""
    return task.state > types.TASK_STATE_RUNNING, -seconds(task.state_at)


def _problem(task: types.Task, hostnames: Mapping[str, str]) -> TaskProblem:
    return {
        "task": task.meta.id[:SHORT_ID_LENGTH],
        "slot": task.slot,
        "node": hostnames.get(task.node_id, ""),
        "state": shown_state(task),
        "ended": task.state in ENDED,
        "message": plain(task.message),
        "at": seconds(task.state_at),
    }


def _service(view: control.ServiceView, problems: list[TaskProblem]) -> Service:
    spec, update = view.service.spec, view.service.update_status
    return {
        "id": view.service.meta.id,
        "name": spec.name,
        "mode": mode_name(spec),
        "replicas": replicas_text(view),
        "image": plain(spec.image),
        "ports": [_port(each) for each in spec.endpoint.ports],
        "networks": list(spec.networks),
        "state": "ok",
        "update": _update(update),
        "hints": [plain(each) for each in view.hints],
        "problems": problems,
        "restarts": (),
    }


def _port(port: types.PublishedPort) -> str:
    """Format a published port as `8080→80` or `8080→80/udp`."""
    protocol = "/udp" if port.protocol == types.PORT_PROTOCOL_UDP else ""
    return f"{port.published or ''}→{port.target}{protocol}"


def _update(status: types.UpdateStatus) -> str:
    if status.state in _PAUSED:
        return plain(status.message)
    if status.state == types.UPDATE_STATE_ROLLBACK_STARTED:
        return "rolling back"
    return "updating" if status.state == types.UPDATE_STATE_UPDATING else ""


def _state(view: control.ServiceView, problems: Sequence[TaskProblem], now_s: float) -> ServiceState:
    update = view.service.update_status.state
    affected = any(_is_relevant(each, now_s - each["at"]) for each in problems)
    if view.running < view.desired:
        return "broken" if affected else "changing"
    if affected or update in _PAUSED:
        return "warning"
    return "changing" if update in _IN_PROGRESS else "ok"


def _is_relevant(problem: TaskProblem, ago_s: float) -> bool:
    return ago_s < _RECENT_S if problem["ended"] else ago_s > _WAIT_GRACE_S
