"""The services as the dashboard's page is told of them, those that are not well first."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Literal, TypeAlias, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.document import replicas_text
from swarmnet.cli.dashboard.restarts import ENDED
from swarmnet.cli.dashboard.snapshot import memoized
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.orchestrator.modes import mode_word
from swarmnet.core.orchestrator.restarts import WAITS
from swarmnet.core.orchestrator.task_display import state_word
from swarmnet.core.text.plain import plain
from swarmnet.core.text.timestamps import seconds


class Trouble(TypedDict):
    """A task that ended badly, or that something keeps from running."""

    task: str
    """The beginning of its id."""
    slot: int
    node: str
    """The node's hostname; empty: the task has none."""
    state: str
    ended: bool
    """Whether the task ended by itself."""
    message: str
    at: float
    """Seconds since 1970."""


ServiceState: TypeAlias = Literal["ok", "changing", "warning", "broken"]
"""broken: too few tasks run, and it is known why. changing: they are starting, or being updated.
warning: enough run, but one failed of late, or an update has stopped half-way."""


class Service(TypedDict):
    id: str
    name: str
    mode: str
    replicas: str
    """The number of tasks, as `swarmnet service ls` writes it."""
    image: str
    ports: list[str]
    networks: list[str]
    """The networks' ids."""
    state: ServiceState
    update: str
    """What is to be said of the last update; empty: nothing."""
    hints: list[str]
    """Why tasks that run may not answer, as `swarmnet service ps` says it."""
    troubles: list[Trouble]
    """The last ones first."""
    restarts: Sequence[int]
    """The restarts in each part of the last hour; empty: none."""


_SHOWN: Final = 3
"""The most troubles that are shown of a service."""
_RECENT_S: Final = 600.0
_USUAL_S: Final = 10.0
"""How long a task may wait before that is a trouble: each task waits for something before it runs."""
_RANKS: Final = {"broken": 0, "warning": 0, "changing": 1, "ok": 1}
"""The order of the list. A task that fails again and again makes its service broken and not, by turns, so
both have the same rank and the service keeps its place."""
_MOVING: Final = (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED)
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)


def services(
    views: Sequence[control.ServiceView],
    tasks: Sequence[types.Task],
    nodes: Sequence[control.NodeView],
    restarts: Mapping[str, Sequence[int]],
    now_s: float,
) -> list[Service]:
    listed = []
    for view, lasting in _described(views, tasks, nodes):
        service = lasting.copy()
        service["restarts"] = restarts.get(service["id"], ())
        service["state"] = _state(view, service["troubles"], now_s)
        listed.append(service)
    return sorted(listed, key=lambda each: _RANKS[each["state"]])


@memoized
def _described(
    views: Sequence[control.ServiceView], tasks: Sequence[types.Task], nodes: Sequence[control.NodeView]
) -> list[tuple[control.ServiceView, Service]]:
    """What stays while the objects do, sorted by name; the managers' own service comes last."""
    hostnames = {each.node.meta.id: each.node.hostname for each in nodes}
    troubled = _troubled(tasks)
    pairs = []
    for view in sorted(views, key=lambda each: (each.service.spec.mesh, each.service.spec.name)):
        troubles = [_trouble(each, hostnames) for each in troubled.get(view.service.meta.id, ())]
        pairs.append((view, _service(view, troubles)))
    return pairs


def _troubled(tasks: Iterable[types.Task]) -> Mapping[str, list[types.Task]]:
    """The last few tasks of each service that failed, or that something keeps from running."""
    troubled: defaultdict[str, list[types.Task]] = defaultdict(list)
    for task in tasks:
        badly = task.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
        waiting = (
            task.state <= types.TASK_STATE_RUNNING and not task.after and task.message not in ("", WAITS)
        )
        if badly or waiting:
            troubled[task.service_id].append(task)
    return {id_: sorted(each, key=_age)[:_SHOWN] for id_, each in troubled.items()}


def _age(task: types.Task) -> tuple[bool, float]:
    """The order of tasks: what is still to run comes before what has ended."""
    return task.state > types.TASK_STATE_RUNNING, -seconds(task.state_at)


def _trouble(task: types.Task, hostnames: Mapping[str, str]) -> Trouble:
    return {
        "task": task.meta.id[:SHORT_ID_LENGTH],
        "slot": task.slot,
        "node": hostnames.get(task.node_id, ""),
        "state": state_word(task.state),
        "ended": task.state in ENDED,
        "message": plain(task.message),
        "at": seconds(task.state_at),
    }


def _service(view: control.ServiceView, troubles: list[Trouble]) -> Service:
    spec, update = view.service.spec, view.service.update_status
    return {
        "id": view.service.meta.id,
        "name": spec.name,
        "mode": mode_word(spec),
        "replicas": replicas_text(view),
        "image": plain(spec.image),
        "ports": [_port(each) for each in spec.endpoint.ports],
        "networks": list(spec.networks),
        "state": "ok",
        "update": _update(update),
        "hints": [plain(each) for each in view.hints],
        "troubles": troubles,
        "restarts": (),
    }


def _port(port: types.PublishedPort) -> str:
    """`8080→80`, with `/udp` behind it where that is so."""
    protocol = "/udp" if port.protocol == types.PORT_PROTOCOL_UDP else ""
    return f"{port.published or ''}→{port.target}{protocol}"


def _update(status: types.UpdateStatus) -> str:
    if status.state in _PAUSED:
        return plain(status.message)
    if status.state == types.UPDATE_STATE_ROLLBACK_STARTED:
        return "goes back to the spec before"
    return "is being updated" if status.state == types.UPDATE_STATE_UPDATING else ""


def _state(view: control.ServiceView, troubles: Sequence[Trouble], now_s: float) -> ServiceState:
    update = view.service.update_status.state
    troubled = any(_counts(each, now_s - each["at"]) for each in troubles)
    if view.running < view.desired:
        return "broken" if troubled else "changing"
    if troubled or update in _PAUSED:
        return "warning"
    return "changing" if update in _MOVING else "ok"


def _counts(trouble: Trouble, ago_s: float) -> bool:
    return ago_s < _RECENT_S if trouble["ended"] else ago_s > _USUAL_S
