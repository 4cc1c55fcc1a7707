"""The dashboard's list of services, with unhealthy ones first."""

import heapq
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
from swarmnet.core.orchestrator.service_health import has_failed, health_of, is_waiting
from swarmnet.core.orchestrator.task_display import shown_state, task_message
from swarmnet.core.text.plain import plain
from swarmnet.core.text.timestamps import seconds


class TaskProblem(TypedDict):
    """A task that ended by itself or is blocked from running."""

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
"""The page's colour for a service's health."""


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
    crash: str
    """How its program ended last, if that keeps the service from being healthy."""
    completed: bool
    """True if all its tasks have completed, and none is to run again."""
    update: str
    """The status of the last update, or empty if it needs no attention."""
    hints: list[str]
    """Reasons why running tasks may not respond, as in `swarmnet service ps`."""
    problems: list[TaskProblem]
    """Blocked and ended tasks, newest first."""
    restarts: Sequence[int]
    """Restart counts in each bucket of the last hour, or empty if there were none."""


_MAX_PROBLEMS: Final = 3
"""Maximum number of problem tasks shown per service."""
_STATES: Final[Mapping[int, ServiceState]] = {
    control.ServiceHealth.STATE_OK: "ok",
    control.ServiceHealth.STATE_UPDATING: "changing",
    control.ServiceHealth.STATE_WARNING: "warning",
    control.ServiceHealth.STATE_STARTING: "changing",
    control.ServiceHealth.STATE_BROKEN: "broken",
}
_RANKS: Final = {"broken": 0, "warning": 0, "changing": 1, "ok": 1}
"""Sort order. A crash-looping service alternates between broken and warning, so both rank the same."""
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)


def services(
    views: Sequence[control.ServiceView],
    tasks: Sequence[types.Task],
    nodes: Sequence[control.NodeView],
    restarts: Mapping[str, Sequence[int]],
    now_s: float,
) -> list[Service]:
    listed = []
    for view, own_tasks, entry in _described(views, tasks, nodes):
        service, health = entry.copy(), health_of(view, own_tasks, now_s)
        service["restarts"] = restarts.get(service["id"], ())
        service["state"] = _STATES[health.state]
        service["crash"] = plain(health.crash)
        service["completed"] = bool(view.completed or health.completed) and health.completed == view.desired
        listed.append(service)
    return sorted(listed, key=lambda each: _RANKS[each["state"]])


@memoized
def _described(
    views: Sequence[control.ServiceView], tasks: Sequence[types.Task], nodes: Sequence[control.NodeView]
) -> list[tuple[control.ServiceView, Sequence[types.Task], Service]]:
    """Return the time-independent part of each service's entry, sorted by name, the routing mesh last."""
    hostnames = {each.node.meta.id: each.node.hostname for each in nodes}
    by_service: defaultdict[str, list[types.Task]] = defaultdict(list)
    for task in tasks:
        by_service[task.service_id].append(task)
    described: list[tuple[control.ServiceView, Sequence[types.Task], Service]] = []
    for view in sorted(views, key=lambda each: (each.service.spec.mesh, each.service.spec.name)):
        own_tasks = by_service[view.service.meta.id]
        problems = [_problem(each, hostnames) for each in _problem_tasks(own_tasks)]
        described.append((view, own_tasks, _service(view, problems)))
    return described


def _problem_tasks(tasks: Iterable[types.Task]) -> list[types.Task]:
    """Return the most recent tasks that wait, or that ended by themselves."""
    found = (e for e in tasks if is_waiting(e) or has_failed(e) or e.state == types.TASK_STATE_COMPLETE)
    return heapq.nsmallest(_MAX_PROBLEMS, found, key=_age)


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
        "message": plain(task_message(task)),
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
        "crash": "",
        "completed": False,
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
