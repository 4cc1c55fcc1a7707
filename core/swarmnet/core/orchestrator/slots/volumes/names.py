"""The names and locations of a task's mounts, which can depend on its slot and its node."""

from collections.abc import Iterable
from contextlib import suppress
from copy import deepcopy
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.mounts import local_mounts
from swarmnet.core.orchestrator.storage import location_of, writable_mounts
from swarmnet.core.orchestrator.templates import OPENING, expand, task_context

LOCATION: Final = "@"
"""The prefix that tells a location from a volume's name."""


class SlotName(NamedTuple):
    """A slot by the name of its service, which is the same after the service is created again."""

    service: str
    slot: int

    def __str__(self) -> str:
        return f"{self.service}.{self.slot}" if self.slot else self.service


def slot_task(service: types.Service, slot: int) -> types.Task:
    """Return a task like the next one of a service's slot."""
    id_, version = service.meta.id, service.spec_version
    return types.Task(service_id=id_, slot=slot, spec=service.spec, spec_version=version)


def name_on(source: str, task: types.Task, node: types.Node) -> str:
    """Return a name such as `data-{{.Task.Slot}}` as it would be for the task on the node."""
    if OPENING in source:
        there = types.Task(meta=task.meta, service_id=task.service_id, slot=task.slot, spec=task.spec)
        there.node_id = node.meta.id
        with suppress(InvalidArgument):  # the worker rejects such a task
            return expand(source, task_context(there, node))
    return source


def volumes_on(task: types.Task, node: types.Node) -> dict[str, bool]:
    """Return whether the task would write to each of its local volumes on the node, by name."""
    mounts = sorted(local_mounts(task.spec), key=lambda each: (each.source, not each.read_only))
    return {name_on(each.source, task, node): not each.read_only for each in mounts}


def location_on(mount: types.Mount, task: types.Task, node: types.Node) -> str:
    """Return a mount's location, with the source and options that it would have for the task on the node."""
    if any(OPENING in text for text in (mount.source, *mount.volume_options.values())):
        mount = deepcopy(mount)
        mount.source = name_on(mount.source, task, node)
        for key, text in list(mount.volume_options.items()):
            mount.volume_options[key] = name_on(text, task, node)
    return LOCATION + location_of(mount)


def locations_on(task: types.Task, node: types.Node) -> dict[str, types.Mount]:
    """Return the mounts that the task would write to on the node, by their location there."""
    return {location_on(mount, task, node): mount for mount in writable_mounts(task.spec)}


def is_written_by(spec: types.ServiceSpec, records: Iterable[types.VolumeCopy]) -> bool:
    return any(user.service == spec.name for record in records for user in record.users)


def depends_on_node(source: str) -> bool:
    return OPENING in source and ".Node." in source


def depends_on_slot(source: str) -> bool:
    return OPENING in source and ".Task.Slot" in source
