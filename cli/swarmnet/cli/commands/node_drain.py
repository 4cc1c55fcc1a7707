"""The progress of a drain, for `swarmnet node update --wait`."""

import shlex
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable
from enum import Enum, auto
from typing import Final, TypeAlias

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.progress import follow, newer_of
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.printing import echo, echo_warnings
from swarmnet.cli.output.stateful_waits import is_waiting, wait_advice
from swarmnet.core.errors import Conflict
from swarmnet.core.orchestrator.attached import is_external
from swarmnet.core.orchestrator.failure_advice import failure_advice, has_crashed, image_advice
from swarmnet.core.orchestrator.impairments import cut_off_nodes
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.placement import is_on_node
from swarmnet.core.orchestrator.preparation import requested_node
from swarmnet.core.orchestrator.slots.nodes import is_restart_awaited
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_running, is_wanted

_STABLE_S: Final = 1.0
_Key: TypeAlias = tuple[str, int | str]


class _Move(Enum):
    UNDER_WAY = auto()
    DONE = auto()
    FAILED = auto()


class Drain:
    """The slots that had a task on a node, until each runs elsewhere or cannot."""

    kinds = (control_pb2.OBJECT_KIND_TASK, control_pb2.OBJECT_KIND_NODE)

    def __init__(self, node: types.Node) -> None:
        self._node_id = node.meta.id
        self._nodes = {node.meta.id: node}
        self._cut_off: set[str] = set()
        self._stateful: set[str] = set()
        self._leaving: dict[_Key, types.Task] = {}
        self._tasks: dict[_Key, dict[str, types.Task]] = defaultdict(dict)

    @property
    def _node(self) -> types.Node:
        return self._nodes[self._node_id]

    def wait(self, manager: Manager, request: control_pb2.UpdateNodeRequest) -> bool:
        """Request the drain, and show its progress. Report whether no move failed."""
        self.load(manager)
        view = manager.UpdateNode(request)
        echo_warnings(view.warnings)
        self._add_nodes([view.node])
        follow(manager, self, sys.stderr, self._unproven_s)
        echo_warnings(self._outages())
        if failed := [line for move, line in self._moves() if move is _Move.FAILED]:
            undo = f"swarmnet node update --availability active {shlex.quote(request.ref)}"
            for line in "Error: some tasks did not move.", *failed, f"To end the drain, run `{undo}`.":
                echo(line, err=True)
        return not failed

    def _unproven_s(self) -> float:
        return _STABLE_S if any(map(_gets_replacement, self._leaving.values())) else 0

    def _outages(self) -> list[str]:
        """Name each replicated service that the drain has left without a running task, and the cure."""
        by_service = defaultdict[str, list[types.Task]](list)
        for (service_id, _), tasks in self._tasks.items():
            by_service[service_id] += tasks.values()
        moved = {task.service_id: task for task in self._leaving.values() if _gets_replacement(task)}
        outages = []
        for service_id, first in moved.items():
            wanted = filter(is_wanted, by_service[service_id])
            new_tasks = _newer_than(first, by_service[service_id])
            if new_tasks and not any(task.state == types.TASK_STATE_RUNNING for task in wanted):
                cure = _cure(first.spec.name, new_tasks, self._node)
                outages.append(f"service {first.spec.name} has no running task. {cure}")
        return outages

    def load(self, manager: Manager) -> None:
        self._add_nodes(each.node for each in manager.ListNodes(control_pb2.ListNodesRequest()).nodes)
        services = manager.ListServices(control_pb2.ListRequest()).services
        self._stateful = {e.service.meta.id for e in services if e.stateful or e.service.spec.stateful}
        self._tasks.clear()
        for task in manager.ListTasks(control_pb2.ListTasksRequest()).tasks:
            self._add(task)

    def apply_event(self, event: control_pb2.WatchEvent) -> None:
        if event.HasField("node"):
            self._add_nodes([event.node])
        elif event.action == control_pb2.WatchEvent.REMOVED:
            self._tasks[_key(event.task)].pop(event.task.meta.id, None)
        elif event.HasField("task"):
            self._add(event.task)

    def _add_nodes(self, nodes: Iterable[types.Node]) -> None:
        for each in nodes:
            self._nodes[each.meta.id] = newer_of(self._nodes.get(each.meta.id), each)
        self._cut_off = cut_off_nodes(list(self._nodes.values()), types.Transport.values())

    def _add(self, task: types.Task) -> None:
        known = self._tasks[_key(task)]
        known[task.meta.id] = newer_of(known.get(task.meta.id), task)
        if self._is_here(task) and not (task.spec.mesh or is_external(task)):
            self._leaving.setdefault(_key(task), task)

    def _is_here(self, task: types.Task) -> bool:
        return task.node_id == self._node.meta.id and is_on_node(task)

    def done(self) -> bool:
        if self._node.availability != types.AVAILABILITY_DRAIN:
            raise Conflict(
                f"the drain of node {self._node.hostname} was ended by another update",
                hint="Drain it again before you shut it down.",
            )
        return all(self._progress(key)[0] is not _Move.UNDER_WAY for key in self._leaving)

    def lines(self, *, bars: bool) -> list[str]:
        moves = self._moves()
        done = sum(move is _Move.DONE for move, _ in moves)
        restarting = ", ".join(self._awaited_restarts())
        reason = f"; waiting for the restart of {restarting}" if restarting and done < len(moves) else ""
        return [f"overall progress: {done} out of {len(moves)} tasks{reason}", *(line for _, line in moves)]

    def _awaited_restarts(self) -> list[str]:
        """Name the restarting workers that share a network with a leaving task."""
        if not (restarting := {id_ for id_, each in self._nodes.items() if is_restart_awaited(each)}):
            return []
        networks = {id_ for task in self._leaving.values() for id_ in task.spec.networks}
        tasks = (task for in_slot in self._tasks.values() for task in in_slot.values() if is_on_node(task))
        sharing = {task.node_id for task in tasks if not networks.isdisjoint(task.spec.networks)}
        return sorted(self._nodes[id_].hostname for id_ in restarting & sharing)

    def _moves(self) -> list[tuple[_Move, str]]:
        moves = ((task, *self._progress(key)) for key, task in self._leaving.items())
        return [(move, f"{task_name(t.spec.name, t.slot, t.node_id)}: {text}") for t, move, text in moves]

    def _progress(self, key: _Key) -> tuple[_Move, str]:
        first, tasks = self._leaving[key], list(self._tasks[key].values())
        later = _newer_than(first, tasks)
        move, text = _replacement(later, self._cut_off) if _gets_replacement(first) else (_Move.DONE, "")
        if (here := next(filter(self._is_here, tasks), None)) is None:
            if first.service_id in self._stateful and self._node.drained_by_force:
                return move, "; ".join(filter(None, ["may still be shutting down", text]))
            return move, text or "stopped"
        if here.unreachable and (here.service_id in self._stateful or not here.unkillable):
            return _Move.FAILED, f"may still run: {here.message}"
        if is_waiting(here):
            advice = f". {wait_advice(here)}" if here.eviction_wait_is_quorum else ""
            return _Move.UNDER_WAY, f"still serving, because {here.eviction_wait}{advice}"
        if move is _Move.FAILED and is_wanted(here):
            text += "; it will stop anyway, unless you end the drain with --availability active"
        return _Move.UNDER_WAY, "; ".join(
            filter(None, ["still serving" if is_wanted(here) else "stopping", text])
        )


def _gets_replacement(task: types.Task) -> bool:
    return bool(task.slot) and not is_job(task.spec)


def _newer_than(first: types.Task, tasks: Iterable[types.Task]) -> list[types.Task]:
    since = first.meta.created_at.ToNanoseconds()
    return [each for each in tasks if each.meta.created_at.ToNanoseconds() > since]


def _cure(service: str, new_tasks: list[types.Task], node: types.Node) -> str:
    """Return how a service gets a running task again, judged by the tasks that were to take over."""
    rejected = [task for task in new_tasks if task.state == types.TASK_STATE_REJECTED and not task.host_fault]
    if rejected:
        return image_advice(rejected[-1]) or failure_advice(service, crashed=False)
    if any(map(has_crashed, new_tasks)):
        return failure_advice(service, crashed=True)
    activate = f"swarmnet node update --availability active {shlex.quote(node.meta.id)}"
    if reason_of(new_tasks[-1]) == types.TASK_REASON_VOLUME:
        return f"It waits for its data, and starts again after `{activate}`."
    return f"It starts again once another node can take it, or after `{activate}`."


def _replacement(tasks: list[types.Task], cut_off: Collection[str]) -> tuple[_Move, str]:
    """Return the progress of a slot's new tasks."""
    if (new := next(filter(is_wanted, reversed(tasks)), None)) is None:
        return _Move.DONE, ""
    if failed := [
        each
        for each in tasks
        if each.spec_version == new.spec_version  # not those of an update that was given up
        if each.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED) and not each.host_fault
    ]:
        if not is_running(new):
            return _Move.FAILED, f"its replacement failed: {failed[-1].message}"
    elif (is_ended(new) and not new.host_fault) or new.unreachable:
        return _Move.FAILED, f"its replacement does not run: {new.message}"
    elif not is_placed(new) and (code := reason_of(new)) and code != types.TASK_REASON_PREDECESSOR:
        if code == types.TASK_REASON_VOLUME:
            return _Move.DONE, f"stays with its data, and is stopped: {new.message}"
        return _Move.DONE, f"its replacement is pending: {new.message}"
    if not is_running(new):
        return _Move.UNDER_WAY, "its replacement is starting" if is_placed(new) else _preparation(new)
    if new.spec.networks and new.node_id in cut_off:
        return _Move.FAILED, "its replacement runs on a node with blocked paths; see `swarmnet status`"
    left = ", ".join(new.left_behind.names)
    return _Move.DONE, f"replaced, without the data in volume {left}" if left else "replaced"


def _preparation(task: types.Task) -> str:
    return f"its replacement {task.message}" if requested_node(task) else ""


def _key(task: types.Task) -> _Key:
    return task.service_id or task.meta.id, task.slot or task.node_id
