"""What operators see of the nodes that hold a slot's data: waiting slots, and volumes that stayed behind."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job, is_single
from swarmnet.core.orchestrator.mounts import local_mounts, local_volumes
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.destination import Destination, Destinations
from swarmnet.core.orchestrator.slots.volumes.copies import Copies
from swarmnet.core.orchestrator.slots.volumes.homes import Homes, SlotName
from swarmnet.core.orchestrator.slots.volumes.names import slot_task
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful, service_of
from swarmnet.core.orchestrator.slots.volumes.waits import waiting_tasks
from swarmnet.core.orchestrator.task_display import describe_left_behind, return_advice
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_running, is_wanted
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.control.node_queries.uses import expand_names

_MAX_WAITS: Final = 5


def waiting_slots(state: State, service: types.Service, now: float) -> Iterator[control.SlotOnNode]:
    """Yield the slots of a stateful service whose node is silent, or cannot take their next task."""
    if not is_stateful(state, service):
        return
    placement, destinations = state.get_index(Placement), Destinations(Transaction(state), now)
    for task in placement.tasks_of(service.meta.id).values():
        node_id = task.node_id if task.unreachable else ""
        is_next = is_wanted(task) and placement.serving_predecessor(task) is None
        if is_next and _is_pending(task) and seconds(task.not_before) <= now:
            found = destinations.of(task, lambda *_: True)
            node_id = found.node_id if isinstance(found, Destination) and found.advice else ""
        if node_id:
            placed = types.Task(service_id=task.service_id, slot=task.slot, node_id=node_id, spec=task.spec)
            volumes = expand_names(state, placed, local_volumes(state.get_index(Homes).own_part(task).spec))
            yield control.SlotOnNode(slot=task.slot, node_id=node_id, volumes=volumes)


def volume_waits(state: State, view: control.ServiceView) -> list[str]:
    """Return why the first few slots wait because of their volumes, except those in `view.waiting`."""
    known = {each.slot for each in view.waiting}
    others = (task for task in waiting_tasks(state, view.service) if task.slot not in known)
    return [f"{SlotName(e.spec.name, e.slot)}: {e.message}" for e in islice(others, _MAX_WAITS)]


def stale_readers(state: State, service: types.Service, now: float) -> Iterator[control.SlotOnNode]:
    """Yield where a single replica that only reads should be, if its volumes' writer is on another node."""
    if not service.spec.mounts:
        return
    mounts = local_mounts(state.get_index(Homes).own_part(slot_task(service, 1)).spec)
    if not (mounts and is_single(service.spec) and all(each.read_only for each in mounts)):
        return
    destinations, task = Destinations(Transaction(state), now), slot_task(service, 1)
    found = destinations.by_volumes(task, lambda *_: True)
    node = state.get(types.Node, found.node_id) if isinstance(found, Destination) else None
    nodes = {each.node_id for each in state.get_index(Placement).in_slot(task) if is_running(each)}
    if node is not None and nodes and node.meta.id not in nodes:
        volumes = [each.name for each in destinations.copies.on(task, node)]
        yield control.SlotOnNode(slot=1, node_id=node.meta.id, volumes=volumes)


def left_on(state: State, node: types.Node, copies: Copies) -> Iterator[types.LeftVolume]:
    """Yield the unused copies on a node that a slot has left. Operators cannot remove bound directories."""
    for name in sorted({each.name for each in node.capabilities.volumes.copies if not each.bound}):
        if state.get_index(Homes).left_by(name, node.meta.id):
            copy = copies.named(name).get(node.meta.id)
            if copy is not None and copy.is_left_behind:
                slot = min(copy.left_by & copy.recorded.keys() or copy.left_by)
                yield types.LeftVolume(node_id=node.meta.id, name=name, **slot._asdict())


def _still_left(state: State, task: types.Task) -> list[str]:
    """Return the volumes in a task's `left_behind` that were neither removed nor taken since."""
    left, own = task.left_behind, SlotName(task.spec.name, task.slot)
    return [name for name in left.names if own in state.get_index(Homes).left_by(name, left.node_id)]


def left_volumes(state: State, tasks: Iterable[types.Task]) -> list[control.SlotOnNode]:
    """Return the volumes that the tasks' slots have left on nodes that are still in the swarm."""
    moved = {each.slot: each for each in tasks if each.HasField("left_behind") and is_wanted(each)}
    return [
        control.SlotOnNode(slot=task.slot, node_id=task.left_behind.node_id, volumes=names)
        for task in moved.values()
        if (names := _still_left(state, task))
    ]


def slot_hint(state: State, task: types.Task) -> str:
    """Return what a task waits for, which tables truncate, or else which data it lacks or has left."""
    if task.unreachable:
        return task.message
    if task.stand_in == types.STAND_IN_EXTRA:
        return "it has an extra task until its unreachable one returns or is replaced"
    service = service_of(state, task)
    spec = service.spec
    if _is_pending(task) and (reason_of(task) == types.TASK_REASON_VOLUME or is_stateful(state, service)):
        return task.message
    if not is_wanted(task):
        return task.volume_warning if is_job(spec) else ""
    return ". ".join(filter(None, (task.volume_warning, _left_hint(state, task, spec))))


def _left_hint(state: State, task: types.Task, spec: types.ServiceSpec) -> str:
    if not task.HasField("left_behind"):
        return ""
    left = task.left_behind
    if (node := state.get(types.Node, left.node_id)) is None:
        return f"{describe_left_behind(left.names, left.node_id)}, which was removed"
    names = _still_left(state, task)
    return (
        f"{describe_left_behind(names, node.hostname)}. {return_advice(spec, node, names[0])}"
        if names
        else ""
    )


def _is_pending(task: types.Task) -> bool:
    """Report whether the scheduler has looked at the task and has not placed it."""
    return task.state == types.TASK_STATE_PENDING and bool(reason_of(task))
