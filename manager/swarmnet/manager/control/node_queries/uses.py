"""Detection of the volumes and images that a node's tasks use, or may use after a restart or rollback."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.updates import specs_held
from swarmnet.core.orchestrator.slots.volumes.names import name_on
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.store.state import State
from swarmnet.manager.specs import lookup


def uses_on(
    state: State, node_id: str, names_in: Callable[[types.ServiceSpec], Iterable[str]]
) -> Mapping[str, list[str]]:
    """Map each volume or image name to the names of the tasks that use it on a node.

    `names_in` returns the volume or image names that a spec uses.
    """
    users: dict[str, set[str]] = defaultdict(set)
    for task in state.get_index(Placement).tasks_on(node_id).values():
        for name in expand_names(state, task, names_in(task.spec)):
            users[name].add(lookup.title(state, task) or task.meta.id)
    for task_id in state.get_index(Placement).ended_on(node_id):
        if (ended := state.get(types.Task, task_id)) is not None:
            upcoming = {name for spec in _replacement_specs(state, ended) for name in names_in(spec)}
            for name in expand_names(state, ended, upcoming.intersection(names_in(ended.spec))):
                users[name].add(lookup.title(state, ended) or ended.meta.id)
    return {name: sorted(titles) for name, titles in users.items()}


def expand_names(state: State, task: types.Task, names: Iterable[str]) -> Iterator[str]:
    """Yield names such as `data-{{.Task.Slot}}` as they are for a task on its node."""
    node = state.get(types.Node, task.node_id) or types.Node(meta=types.Meta(id=task.node_id))
    return (name_on(name, task, node) for name in names)


def _replacement_specs(state: State, ended: types.Task) -> Iterator[types.ServiceSpec]:
    """Yield the specs that a finished task's replacement could have.

    These are the service's current spec, until the replacement has a node, and the previous spec, while an
    update can still roll back to it.
    """
    if (service := state.get(types.Service, ended.service_id)) is None:
        return
    current, *previous = specs_held(service)
    yield from previous
    waiting = state.get_index(Placement).unplaced_of(ended.service_id).values()
    if is_wanted(ended) or any(_slot_key(each) == _slot_key(ended) for each in waiting):
        yield current


def _slot_key(task: types.Task) -> tuple[int, str]:
    return task.slot, "" if task.slot else task.node_id
