"""Reads and writes of tasks that also cover attachments, whose tasks are views of endpoints (attached.py)."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.attached import owner_of, task_view
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.store.state import Event, State, Transaction


def find_task(view: State | Transaction, id_: str) -> types.Task | None:
    """Return the task or attachment with this id, without a precondition."""
    return view.peek(types.Task, id_) or view.get_index(Placement).tasks_of("").get(id_)


def task_ids(state: State) -> list[str]:
    """Return the ids of all tasks and attachments, except retained leases."""
    return state.ids(types.Task) + [each.meta.id for each in _listed_views(state)]


def all_tasks(state: State) -> list[types.Task]:
    """Return all tasks and attachments, except retained leases."""
    return [*state.all(types.Task), *_listed_views(state)]


def _listed_views(state: State) -> list[types.Task]:
    views = map(state.get_index(Placement).tasks_of("").get, state.ids(types.NetworkEndpoint))
    return [each for each in views if each is not None and not each.retained]


def put_task(transaction: Transaction, task: types.Task) -> None:
    """Write a task, or the workload of the attachment that it is a view of."""
    if task.service_id or (endpoint := transaction.peek(types.NetworkEndpoint, task.meta.id)) is None:
        transaction.put(task)
    else:
        changed = transaction.edit(endpoint)
        changed.owner.CopyFrom(owner_of(task))
        transaction.put(changed)


def remove_task(transaction: Transaction, task: types.Task) -> None:
    """Remove a task, or the endpoint that it is a view of. Only the metadata is written to the Raft log."""
    is_view = transaction.peek(types.NetworkEndpoint, task.meta.id) is not None
    transaction.remove(types.NetworkEndpoint(meta=task.meta) if is_view else types.Task(meta=task.meta))


def as_listed_change(change: Event) -> Event | None:
    """Return a change as clients see it, or None. To them, a retained lease does not exist."""
    if change.kind is not types.NetworkEndpoint:
        return change
    old, new = (None if e is None or e.retained else e for e in map(task_view, (change.old, change.new)))
    return None if old is None and new is None else Event(types.Task, old, new, change.index)


def as_task_change(change: Event) -> Event:
    """Convert a change of an attachment's endpoint to a change of its task. Return other changes
    unchanged."""
    if change.kind is not types.NetworkEndpoint:
        return change
    old, new = task_view(change.old), task_view(change.new)
    return change if old is None and new is None else Event(types.Task, old, new, change.index)
