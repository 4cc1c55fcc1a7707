"""The names of a task's local volumes, which can depend on its slot and its node."""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.mounts import local_mounts
from swarmnet.core.orchestrator.storage import location_of, writable_mounts
from swarmnet.core.orchestrator.templates import OPENING, expand, task_context


def slot_task(service: types.Service, slot: int) -> types.Task:
    """Return a task like the next one of a service's slot."""
    return types.Task(
        service_id=service.meta.id, slot=slot, spec=service.spec, spec_version=service.spec_version
    )


def name_on(source: str, task: types.Task, node: types.Node) -> str:
    """Return a name such as `data-{{.Task.Slot}}` as it would be for the task on the node."""
    if OPENING in source:
        there = types.Task(
            meta=task.meta, service_id=task.service_id, slot=task.slot, node_id=node.meta.id, spec=task.spec
        )
        with suppress(InvalidArgument):  # the worker rejects such a task
            return expand(source, task_context(there, node))
    return source


def volumes_on(task: types.Task, node: types.Node) -> dict[str, bool]:
    """Return whether the task would write to each of its local volumes on the node, by name."""
    mounts = sorted(local_mounts(task.spec), key=lambda each: (each.source, not each.read_only))
    return {name_on(each.source, task, node): not each.read_only for each in mounts}


def mount_on(mount: types.Mount, task: types.Task, node: types.Node) -> types.Mount:
    """Return a mount with the source and options that it would have for the task on the node."""
    if not any(OPENING in text for text in (mount.source, *mount.volume_options.values())):
        return mount
    filled = deepcopy(mount)
    filled.source = name_on(mount.source, task, node)
    filled.volume_options.update(
        {key: name_on(text, task, node) for key, text in mount.volume_options.items()}
    )
    return filled


def locations_on(task: types.Task, node: types.Node) -> dict[str, types.Mount]:
    """Return the mounts that the task would write to on the node, by their location there."""
    return {location_of(mount_on(mount, task, node)): mount for mount in writable_mounts(task.spec)}


def depends_on_node(source: str) -> bool:
    return OPENING in source and ".Node." in source


def depends_on_slot(source: str) -> bool:
    return OPENING in source and ".Task.Slot" in source
