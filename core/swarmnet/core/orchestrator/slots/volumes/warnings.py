"""Warnings about a task that gets an empty or outdated volume, or becomes a copy's second writer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.slots.volumes import foreign
from swarmnet.core.orchestrator.slots.volumes.copies import Copies, Copy
from swarmnet.core.orchestrator.slots.volumes.homes import Homes, SlotName
from swarmnet.core.orchestrator.slots.volumes.names import locations_on, volumes_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import list_nodes
from swarmnet.core.text.lists import first_few


def empty_volumes(copies: Copies, task: types.Task, nodes: Sequence[types.Node]) -> Iterator[str]:
    """Warn of each volume that has a copy which the task would miss on one of its possible `nodes`."""
    for source in local_volumes(task.spec):
        found = [e for e in copies.of_source(source, task) if not e.is_gone and e.is_visible_to(task.spec)]
        filled = {each.node.meta.id for each in found}
        if found and (empty := [each for each in nodes if each.meta.id not in filled]):
            yield _misses(task, "gets" if len(empty) == len(nodes) else "may get", found)


def missed_foreign_copies(copies: Copies, task: types.Task, node: types.Node) -> Iterator[str]:
    """Warn of each volume that one of several replicas creates, although Docker has one that none uses."""
    for name in volumes_on(task, node):
        if node.meta.id not in copies.named(name) and (found := _usable_foreign(copies, task, name)):
            yield _misses(task, "gets", found)


def _misses(task: types.Task, verb: str, found: Sequence[Copy]) -> str:
    return (
        f"{SlotName(task.spec.name, task.slot)} {verb} an empty volume {found[0].name}, although there is "
        f"one on {list_nodes(e.node for e in found)}. To use that data, constrain the service to its node"
    )


def rival_copies(copies: Copies, task: types.Task, node: types.Node) -> Iterator[str]:
    """Warn of each copy that a single replica takes, although Docker may have a newer one."""
    for copy in (each for each in copies.on(task, node) if not each.is_gone):
        if others := [each.node for each in _usable_foreign(copies, task, copy.name) if each is not copy]:
            yield (
                f"{SlotName(task.spec.name, task.slot)} gets the volume {copy.name} on node {node.hostname}, "
                f"but Docker has another on {list_nodes(others)}. To use that, scale the service to zero, "
                "and run `swarmnet volume choose`"
            )


def _usable_foreign(copies: Copies, task: types.Task, name: str) -> list[Copy]:
    visible = (copy for copy in copies.foreign(name) if copy.is_visible_to(task.spec))
    return [copy for copy in visible if allowed(task.spec.constraints, copy.node)]


def hidden_volumes(copies: Copies, task: types.Task, node: types.Node | None) -> Iterator[str]:
    """Warn of data that the task cannot mount: on its node, or with None on any."""
    if missed := list(foreign.hidden_copies(copies, task, node)):
        yield f"{SlotName(task.spec.name, task.slot)} misses data: {foreign.describe_hidden(missed)}"


def gone_volumes(homes: Homes, task: types.Task, node: types.Node) -> Iterator[str]:
    """Warn of each volume that the task's service wrote to, and that has vanished from its node."""
    for name in volumes_on(task, node):
        for node_id, records in homes.reports.missing.of(name).items():
            was_used = any(user.service == task.spec.name for each in records for user in each.users)
            if was_used and not homes.reports.copies.on(name, node.meta.id):
                where = f"node {node.hostname}" if node_id == node.meta.id else "its previous node"
                slot = SlotName(task.spec.name, task.slot)
                yield f"{slot} gets an empty volume {name}, because its copy is gone from {where}"
                break


def other_directories(homes: Homes, task: types.Task, node: types.Node) -> Iterator[str]:
    """Warn of each bind mount in which a stateful slot of this number has data only on another node."""

    def is_used(record: types.VolumeCopy) -> bool:
        is_own = record.storage in (types.STORAGE_OWN, types.STORAGE_OWN_DISK)
        return is_own and any(user.stateful and user.slot == task.slot for user in record.users)

    for location, mount in locations_on(task, node).items():
        by_node = homes.reports.mounts.of(location)
        is_new_here = mount.type == types.MOUNT_TYPE_BIND and node.meta.id not in by_node
        if is_new_here and any(is_used(record) for records in by_node.values() for record in records):
            yield (
                f"{SlotName(task.spec.name, task.slot)} gets node {node.hostname}'s own {mount.source}, "
                "without the data in another node's. To use that data, constrain the service to its node"
            )


def outdated_volumes(copies: Copies, task: types.Task, nodes: Sequence[types.Node]) -> Iterator[str]:
    """Warn of each copy that a slot has left behind, if the task has only one possible node."""
    for copy in copies.on(task, nodes[0]) if len(nodes) == 1 else ():
        if copy.is_left_behind:
            yield (
                f"{SlotName(task.spec.name, task.slot)} gets the volume {copy.name} that {min(copy.left_by)} "
                f"left behind on node {copy.node.hostname}, which lacks later writes. See `swarmnet volume "
                "ls`"
            )


def second_writers(copies: Copies, task: types.Task, nodes: Sequence[types.Node]) -> Iterator[str]:
    """Warn of each volume that another service writes to on one of the task's possible `nodes`."""
    others = defaultdict[str, list[str]](list)
    for copy in (copy for node in nodes for copy in copies.on(task, node, written=True)):
        if container := copy.container_beside(task.spec):
            others[copy.name].append(f"container {container} on node {copy.node.hostname}")
        for slot, writer in copy.writers.items():
            if writer.is_active and slot.service != task.spec.name:
                others[copy.name].append(f"{slot} on node {copy.node.hostname}")
    remedy = "scale that service to zero first" if is_job(task.spec) else "use another volume"
    for name, writers in others.items():
        yield (
            f"service {task.spec.name} {'may become' if nodes[1:] else 'is'} a second writer of volume "
            f"{name}, beside {first_few(writers)}. Unless they can share it, mount it readonly or {remedy}"
        )
