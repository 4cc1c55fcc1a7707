"""Tasks as their workers get them, each made once: one more task on a node costs one task, not all it has."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator import contents
from swarmnet.core.orchestrator.generic_resources import variables
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.templates import (
    as_bytes,
    as_text,
    expand,
    expand_spec,
    file_context,
    has_templates,
    task_context,
)
from swarmnet.core.store.state import State


class AssignedTasks:
    """A task is kept until it is forgotten: when it, its service's name or its node has changed."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._made: dict[str, dict[str, bytes]] = {}
        """By node and task, an encoded Assignment that has this task alone."""

    def forget(self, tasks: Iterable[types.Task]) -> None:
        for task in tasks:
            self._made.get(task.node_id, {}).pop(task.meta.id, None)

    def forget_node(self, node_id: str) -> None:
        self._made.pop(node_id, None)

    def missing(self, node_id: str) -> Iterable[str]:
        """Ids of the node's tasks that are still to be made."""
        return self._state.get_index(Placement).tasks_on(node_id).keys() - self._made.get(node_id, {}).keys()

    def make(self, node_id: str, task_id: str) -> None:
        """Does nothing for a task that the node has no longer."""
        if (task := self._state.get_index(Placement).tasks_on(node_id).get(task_id)) is not None:
            alone = dispatcher.Assignment()
            _fill(alone.tasks.add(), self._state, task)
            self._made.setdefault(node_id, {})[task_id] = alone.SerializeToString()

    def encoded(self, node_id: str) -> bytes:
        """An encoded Assignment with all tasks of the node, in the order of their ids."""
        for task_id in self.missing(node_id):
            self.make(node_id, task_id)
        ids = sorted(self._state.get_index(Placement).tasks_on(node_id))
        return b"".join([self._made[node_id][each] for each in ids])

    def are_alike(self, one: types.Task, other: types.Task) -> bool:
        """Whether a worker sees no difference between them."""
        first, second = dispatcher.AssignedTask(), dispatcher.AssignedTask()
        _fill(first, self._state, one)
        _fill(second, self._state, other)
        return first == second


def _fill(assigned: dispatcher.AssignedTask, state: State, task: types.Task) -> None:
    """Leaves out what the node itself reported."""
    service = state.get(types.Service, task.service_id)
    assigned.service_name = service.spec.name if service is not None else task.spec.name
    told = assigned.task
    told.CopyFrom(task)
    fill_task(state, told)
    told.state = types.TASK_STATE_ASSIGNED
    for reported in ("message", "exit_code", "state_at", "started_at", "kept"):
        told.ClearField(reported)
    for stamped in ("version", "updated_at"):
        told.meta.ClearField(stamped)


def fill_task(state: State, task: types.Task) -> None:
    """Changes the task to what its worker is to have."""
    spec = task.spec
    if has_templates(spec) and (node := state.get(types.Node, task.node_id)) is not None:
        with suppress(SwarmnetError):  # a hostname that release 0.1.0 accepted as plain text
            expand_spec(spec, task_context(task, node))
    if resources := task.generic_resources:
        spec.env.extend(variables(resources))
    for each, _ in contents.templates(state, spec):
        each.id = _own_id(each.id, task)


def filled_blobs(
    state: State, task: types.Task, templates: Iterable[tuple[types.FileReference, contents.Blob]]
) -> Iterator[dispatcher.AssignedBlob]:
    """The contents of those of the task's files that are templates. One that cannot be filled in is left out:
    its worker says so."""
    if (node := state.get(types.Node, task.node_id)) is None:
        return
    filled = types.Task()
    filled.CopyFrom(task)
    with suppress(SwarmnetError):  # as in `fill_task`: the node's other tasks have to get theirs
        expand_spec(filled.spec, task_context(task, node))
    subject = file_context(
        task_context(task, node), filled.spec, partial(contents.read_at_path, state, task.spec)
    )
    for reference, blob in templates:
        with suppress(SwarmnetError):
            data = as_bytes(expand(as_text(contents.read_data(state, blob)), subject))
            yield dispatcher.AssignedBlob(id=_own_id(reference.id, task), data=data)


def _own_id(id_: str, task: types.Task) -> str:
    return f"{id_}.{task.meta.id}"
