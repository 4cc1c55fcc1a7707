"""What operators see of the nodes that hold a slot's data: waiting slots, and volumes that stayed behind."""

from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job, is_single
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.destination import Destination, Destinations
from swarmnet.core.orchestrator.slots.volumes.copies import Copies
from swarmnet.core.orchestrator.slots.volumes.homes import Homes
from swarmnet.core.orchestrator.slots.volumes.names import SlotName, slot_task, volumes_on
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful, service_of
from swarmnet.core.orchestrator.slots.volumes.waits import waiting_tasks
from swarmnet.core.orchestrator.task_display import describe_left_behind, return_advice
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_placed, is_running, is_wanted
from swarmnet.core.store.state import State, Transaction

_MAX_WAITS: Final = 5


def describe_data(state: State, service: types.Service, view: control.ServiceView, now: float) -> None:
    """Add to a service's view what its slots wait for, and which data they lack or have left."""
    view.stateful = is_stateful(state, service)
    if not (service.spec.mounts or view.stateful):
        return
    destinations = Destinations(Transaction(state), now)
    for task in waiting_tasks(state, service):
        pending, node_id = destinations.pending(task), task.node_id if task.unreachable else ""
        if not is_placed(task) and isinstance(found := destinations.of(task, lambda *_: True), Destination):
            node_id = found.node_id
        if view.stateful and (node := state.get(types.Node, node_id)) is not None:
            view.waiting.add(slot=task.slot, node_id=node_id, volumes=volumes_on(pending.task, node))
        elif len(view.volume_waits) < _MAX_WAITS:
            view.volume_waits.append(f"{pending.slot}: {task.message}")
    tasks = state.get_index(Placement).tasks_of(service.meta.id).values()
    for task in {e.slot: e for e in tasks if e.HasField("left_behind") and is_wanted(e)}.values():
        if names := _still_left(state, task):
            view.left_behind.add(slot=task.slot, node_id=task.left_behind.node_id, volumes=names)

    # A single replica that only reads stays where it is when its volumes' writer moves.
    reader = destinations.pending(slot_task(service, 1)) if is_single(service.spec) else None
    if reader and reader.read and not reader.written:
        found = destinations.by_volumes(slot_task(service, 1), lambda *_: True)
        node = state.get(types.Node, found.node_id) if isinstance(found, Destination) else None
        nodes = {each.node_id for each in reader.in_slot if is_running(each)}
        if node is not None and nodes and node.meta.id not in nodes:
            names = [each.name for each in destinations.copies.on(reader.task, node)]
            view.stale_readers.add(slot=1, node_id=node.meta.id, volumes=names)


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


def slot_hint(state: State, task: types.Task) -> str:
    """Return what a task waits for, which tables truncate, or else which data it lacks or has left."""
    if task.unreachable:
        return task.message
    if task.stand_in == types.STAND_IN_EXTRA:
        return "it has an extra task until its unreachable one returns or is replaced"
    service, left = service_of(state, task), task.left_behind
    reason = task.state == types.TASK_STATE_PENDING and reason_of(task)
    if reason and (reason == types.TASK_REASON_VOLUME or is_stateful(state, service)):
        return task.message
    if not is_wanted(task):
        return task.volume_warning if is_job(service.spec) else ""
    hints, node = [task.volume_warning], state.get(types.Node, left.node_id)
    if left.names and node is None:
        hints.append(f"{describe_left_behind(left.names, left.node_id)}, which was removed")
    elif node is not None and (names := _still_left(state, task)):
        hints += describe_left_behind(names, node.hostname), return_advice(service.spec, node, names[0])
    return ". ".join(filter(None, hints))
