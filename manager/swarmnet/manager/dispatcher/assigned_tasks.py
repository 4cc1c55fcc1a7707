"""Tasks in the form that workers receive: encoded once each, with their templates expanded.

Workers get no templates. A secret or config that is a template is sent for each task under its own id.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator import contents
from swarmnet.core.orchestrator.attached import kind_of
from swarmnet.core.orchestrator.generic_resources import variables
from swarmnet.core.orchestrator.last_rules import update_rules
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.restarts import earlier_attempts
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
    """A cache of encoded tasks, so that one new task does not re-encode all tasks of its node.

    The caller drops a task when the task, its service's `task_rules` or its node changes.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._made: dict[str, dict[str, bytes]] = {}
        """An encoded Assignment with a single task, by node and task id."""

    def forget(self, tasks: Iterable[types.Task]) -> None:
        for task in tasks:
            self._made.get(task.node_id, {}).pop(task.meta.id, None)

    def forget_node(self, node_id: str) -> None:
        self._made.pop(node_id, None)

    def missing(self, node_id: str) -> Iterable[str]:
        """Return the ids of the node's tasks that are not cached."""
        return self._state.get_index(Placement).tasks_on(node_id).keys() - self._made.get(node_id, {}).keys()

    def make(self, node_id: str, task_id: str) -> None:
        """Encode and cache a task, unless it is no longer on the node."""
        if (task := self._state.get_index(Placement).tasks_on(node_id).get(task_id)) is not None:
            alone = dispatcher.Assignment()
            _fill(alone.tasks.add(), self._state, task)
            self._made.setdefault(node_id, {})[task_id] = alone.SerializeToString()

    def encoded(self, node_id: str) -> dict[str, bytes]:
        """Return an encoded Assignment for each task of the node, keyed and ordered by id."""
        for task_id in self.missing(node_id):
            self.make(node_id, task_id)
        ids = sorted(self._state.get_index(Placement).tasks_on(node_id))
        return {each: self._made[node_id][each] for each in ids}

    def are_alike(self, one: types.Task, other: types.Task) -> bool:
        """Report whether two versions of a task are identical in the form that is sent to the worker."""
        first, second = dispatcher.AssignedTask(), dispatcher.AssignedTask()
        _fill(first, self._state, one)
        _fill(second, self._state, other)
        return first == second


def _fill(assigned: dispatcher.AssignedTask, state: State, task: types.Task) -> None:
    """Copy the task into `assigned`, without the status that the node itself reported."""
    service = state.get(types.Service, task.service_id)
    assigned.service_name = service.spec.name if service is not None else task.spec.name
    assigned.kind = kind_of(task)
    sent = assigned.task
    sent.CopyFrom(task)
    fill_task(state, sent)
    update_rules(state, sent)
    if task.service_id and sent.spec.restart.max_attempts:
        slot_tasks = state.get_index(Placement).in_slot(task)
        assigned.earlier_attempts.CopyFrom(earlier_attempts(task, slot_tasks, sent.spec.restart))
    if assigned.kind == dispatcher.TASK_KIND_LEASE:
        sent.spec.ClearField("endpoint")
    sent.state = types.TASK_STATE_ASSIGNED
    for reported in ("message", "exit_code", "container_id", "state_at", "started_at", "kept", "retained"):
        sent.ClearField(reported)
    for managers_only in (
        "unreachable",
        "stand_in",
        "left_behind",
        "volume_warning",
        "eviction_wait",
        "eviction_wait_is_quorum",
        "local_restarts",
        "earlier_attempts",
        "reason",
        "message_crc",
    ):
        sent.ClearField(managers_only)
    for stamped in ("version", "updated_at"):
        sent.meta.ClearField(stamped)


def fill_task(state: State, task: types.Task) -> None:
    """Expand the task's templates and generic resource variables in place."""
    spec = task.spec
    if has_templates(spec) and (node := state.get(types.Node, task.node_id)) is not None:
        with suppress(SwarmnetError):  # a hostname that was stored as plain text, before templates
            expand_spec(spec, task_context(task, node))
    if resources := task.generic_resources:
        spec.env.extend(variables(resources))
    for each, _ in contents.templates(state, spec):
        each.id = _own_id(each.id, task)


def filled_blobs(
    state: State, task: types.Task, templates: Iterable[tuple[types.FileReference, contents.Blob]]
) -> Iterator[dispatcher.AssignedBlob]:
    """Yield the expanded contents of the task's template files. One that fails is omitted; the worker reports
    it.
    """
    if (node := state.get(types.Node, task.node_id)) is None:
        return
    filled = types.Task()
    filled.CopyFrom(task)
    with suppress(SwarmnetError):  # as in `fill_task`: one bad task must not block the others
        expand_spec(filled.spec, task_context(task, node))
    context = file_context(
        task_context(task, node), filled.spec, partial(contents.read_at_path, state, task.spec)
    )
    for reference, blob in templates:
        with suppress(SwarmnetError):
            data = as_bytes(expand(as_text(contents.read_data(state, blob)), context))
            yield dispatcher.AssignedBlob(id=_own_id(reference.id, task), data=data)


def _own_id(id_: str, task: types.Task) -> str:
    return f"{id_}.{task.meta.id}"
