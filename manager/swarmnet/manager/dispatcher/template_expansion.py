"""Templates of a task's spec and files, filled in for its node: workers get none.

A secret or config that is a template goes to each task under an id of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator import contents
from swarmnet.core.orchestrator.generic_resources import variables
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
