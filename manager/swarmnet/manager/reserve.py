"""Decides which commands may use the journal's reserve while the disk is full.

A command is judged by its changes, so the rule covers every API call and control loop. No crashed task is
replaced on its own account, so a crash loop soon has nothing left to write.
"""

from typing import Final

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import ResourceExhausted
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.tasks import is_ended
from swarmnet.core.store.state import Object, State
from swarmnet.manager.raft.node import RaftNode
from swarmnet.manager.raft.storage.segments import Priority

_ACTIONS: Final = {"exec": Priority.CLEANUP, "backup": Priority.UPKEEP}
"""The calls that write only an audit event, and that an operator needs on a full disk."""


class ReserveProposer:
    """The store's way to Raft. It proposes a refused command again if that may use the reserve."""

    def __init__(self, raft: RaftNode, state: State) -> None:
        self._raft = raft
        self._state = state

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object:
        try:
            return await self._raft.propose(command, timeout_s)
        except ResourceExhausted:
            refused = store.Command.FromString(command)
            if (priority := _priority_of(self._state, refused)) is Priority.ORDINARY:
                raise
        _shorten_removals(refused)
        return await self._raft.propose(refused.SerializeToString(), timeout_s, priority)

    async def read_barrier(self, timeout_s: float = 5.0) -> None:
        await self._raft.read_barrier(timeout_s)


def _priority_of(state: State, command: store.Command) -> Priority:
    """Return the priority of a command that has not been applied to `state`."""
    if not command.changes:
        return min(_ACTIONS.get(each.action, Priority.ORDINARY) for each in command.events)
    tasks = {_of_task(state, each) for each in command.changes if each.HasField("task")}
    others = {_of_object(state, each) for each in command.changes if not each.HasField("task")}
    # One orchestrator pass covers many services, and their new tasks must not hold up a stop.
    if Priority.CLEANUP in tasks:
        return Priority.CLEANUP
    return Priority.ORDINARY if Priority.ORDINARY in tasks | others else max(tasks | others)


def _shorten_removals(command: store.Command) -> None:
    """Reduce the removed objects to their ids, since a few large configs would fill the reserve."""
    for change in command.changes:
        if change.remove:
            removed = _object_of(change)
            id_ = removed.meta.id
            removed.Clear()
            removed.meta.id = id_


def _object_of(change: store.Change) -> Object:
    found: Object = getattr(change, str(change.WhichOneof("object")))
    return found


def _of_task(state: State, change: store.Change) -> Priority:
    task, old = change.task, state.get(types.Task, change.task.meta.id)
    if change.remove or task.desired_state == types.TASK_STATE_REMOVE:
        return Priority.CLEANUP
    if old is None:
        return Priority.CLEANUP if _replaces_drained_task(state, task) else Priority.ORDINARY
    is_leaving = task.desired_state >= types.TASK_STATE_SHUTDOWN or _is_drained(state, task)
    return Priority.CLEANUP if is_leaving and not is_ended(old) else Priority.UPKEEP


def _replaces_drained_task(state: State, task: types.Task) -> bool:
    placement = state.get_index(Placement)
    siblings = placement.in_slot(task) if task.slot else placement.tasks_of(task.service_id).values()
    return any(
        each.desired_state < types.TASK_STATE_SHUTDOWN and _is_drained(state, each) for each in siblings
    )


def _is_drained(state: State, task: types.Task) -> bool:
    node = state.get(types.Node, task.node_id)
    return is_on_node(task) and node is not None and node.availability == types.AVAILABILITY_DRAIN


def _of_object(state: State, change: store.Change) -> Priority:
    if change.remove:
        return Priority.CLEANUP
    new = _object_of(change)
    old = state.get(type(new), new.meta.id)
    if isinstance(new, types.Service) and isinstance(old, types.Service):
        frees, is_upkeep = new.spec.replicas < old.spec.replicas, new.spec == old.spec
    elif isinstance(new, types.Node) and isinstance(old, types.Node):
        frees = old.availability != new.availability == types.AVAILABILITY_DRAIN
        is_upkeep = new.labels == old.labels
    else:
        is_edit = old is not None and not isinstance(new, types.Config | types.Secret | store.SecretData)
        frees, is_upkeep = False, is_edit or isinstance(new, types.KeyScope | store.ScopeSecrets)
    return Priority.CLEANUP if frees else Priority.UPKEEP if is_upkeep else Priority.ORDINARY
