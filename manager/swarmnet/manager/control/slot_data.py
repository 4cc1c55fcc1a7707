"""What operators see of the nodes that hold a slot's data: waiting slots, and volumes that stayed behind."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.destination import ANYWHERE, Destinations
from swarmnet.core.orchestrator.task_display import describe_left_behind, return_advice
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.control.node_queries.uses import expand_names


def waiting_slots(state: State, service: types.Service, now: float) -> Iterator[control.SlotOnNode]:
    """Yield the slots of a stateful service whose node is silent, or cannot take their next task."""
    if not service.spec.stateful:
        return
    placement, destinations = state.get_index(Placement), Destinations(Transaction(state))
    for task in placement.tasks_of(service.meta.id).values():
        node_id = task.node_id if task.unreachable else ""
        if is_wanted(task) and _is_pending(task) and seconds(task.not_before) <= now:
            node_id = (destinations.of(task, lambda *_: True) or ANYWHERE).node_id
        if node_id:
            placed = types.Task(service_id=task.service_id, slot=task.slot, node_id=node_id, spec=task.spec)
            volumes = expand_names(state, placed, local_volumes(task.spec))
            yield control.SlotOnNode(slot=task.slot, node_id=node_id, volumes=volumes)


def left_volumes(state: State, tasks: Iterable[types.Task]) -> list[control.SlotOnNode]:
    """Return the volumes that the tasks' slots have left on nodes that are still in the swarm."""
    moved = {each.slot: each for each in tasks if each.HasField("left_behind") and is_wanted(each)}
    return [
        control.SlotOnNode(slot=task.slot, node_id=task.left_behind.node_id, volumes=task.left_behind.names)
        for task in moved.values()
        if state.get(types.Node, task.left_behind.node_id) is not None
    ]


def slot_hint(state: State, task: types.Task) -> str:
    """Return what a task waits for, which tables truncate, or else which data it has left behind."""
    if task.unreachable:
        return task.message
    if task.stand_in == types.STAND_IN_EXTRA:
        return "it has an extra task until its unreachable one returns or is replaced"
    if _is_pending(task) and (state.get(types.Service, task.service_id) or task).spec.stateful:
        return task.message
    if not task.HasField("left_behind") or not is_wanted(task):
        return ""
    left = task.left_behind
    if (node := state.get(types.Node, left.node_id)) is None:
        return f"{describe_left_behind(left.names, left.node_id)}, which was removed"
    spec = (state.get(types.Service, task.service_id) or task).spec
    return f"{describe_left_behind(left.names, node.hostname)}. {return_advice(spec, node)}"


def _is_pending(task: types.Task) -> bool:
    """Report whether the scheduler has looked at the task and has not placed it."""
    return task.state == types.TASK_STATE_PENDING and bool(task.message)
