"""What tasks use of their nodes' volumes and images: those that are there, and those that may come back."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.store.state import State
from swarmnet.manager.control import lookup
from swarmnet.manager.orchestrator.tasks import is_wanted
from swarmnet.manager.orchestrator.updates import specs_held


def uses_on(
    state: State, node_id: str, named: Callable[[types.ServiceSpec], Iterable[str]]
) -> Mapping[str, list[str]]:
    """The tasks that use each thing on a node, by its name. `named` tells what a spec uses."""
    users: dict[str, set[str]] = defaultdict(set)
    for task in state.get_index(Placement).tasks_on(node_id).values():
        for name in named(task.spec):
            users[name].add(lookup.title(state, task) or task.meta.id)
    for task_id in state.get_index(Placement).ended_on(node_id):
        if (ended := state.get(types.Task, task_id)) is not None:
            coming = {name for spec in _specs_to_come(state, ended) for name in named(spec)}
            for name in coming.intersection(named(ended.spec)):
                users[name].add(lookup.title(state, ended) or ended.meta.id)
    return {name: sorted(titles) for name, titles in users.items()}


def _specs_to_come(state: State, ended: types.Task) -> Iterator[types.ServiceSpec]:
    """The specs of tasks that may follow one that has ended: the service's own until the next task of the
    place has a node, and the one before for as long as an update may be rolled back to it."""
    if (service := state.get(types.Service, ended.service_id)) is None:
        return
    present, *before = specs_held(service)
    yield from before
    waiting = state.get_index(Placement).unplaced_of(ended.service_id).values()
    if is_wanted(ended) or any(_place(each) == _place(ended) for each in waiting):
        yield present


def _place(task: types.Task) -> tuple[int, str]:
    return task.slot, "" if task.slot else task.node_id
