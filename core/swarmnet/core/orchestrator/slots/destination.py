"""When and where a slot's new task may start. The scheduler chooses among the nodes that this leaves."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator.fixed_addresses import uses_address
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.restarts import may_restart
from swarmnet.core.orchestrator.slots import machine
from swarmnet.core.orchestrator.slots.homes import Home, Homes
from swarmnet.core.orchestrator.slots.nodes import Nodes, Presence, is_lost, is_shutting_down, may_keep
from swarmnet.core.orchestrator.tasks import is_placed, is_wanted
from swarmnet.core.orchestrator.templates import expand, task_context
from swarmnet.core.store.state import Transaction


class Destination(NamedTuple):
    """The only node that may take a task, or "" for any, and the advice if the task does not fit there."""

    node_id: str = ""
    advice: str = ""


ANYWHERE: Final = Destination()


class Destinations:
    """The destinations of pending tasks, as one transaction sees them."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._nodes = Nodes(transaction)
        self._placement = transaction.get_index(Placement)

    def of(self, task: types.Task, would_fit: Callable[[types.Task, str], bool]) -> Destination | None:
        """Return where a pending task may start, or None if it must wait for other tasks of its slot.

        `would_fit` reports whether the task fits on a node once its slot's tasks have left it.
        """
        spec = self._spec(task)
        before = self._transaction.peek(types.Task, task.after) if task.after else None
        if (
            before is not None
            and is_on_node(before)
            and not (before.unreachable and machine.may_run_twice(spec))
        ):
            return None
        if task.spec.addresses and self._is_address_in_use(task):
            return None
        if task.stand_in:
            silent = [each for each in self._placement.in_slot(task) if each.unreachable and is_wanted(each)]
            if machine.stand_in_kind(spec, silent, self._nodes) != task.stand_in:
                return None  # the node has just returned
            if task.stand_in == types.STAND_IN_EXTRA:
                return Destination(machine.extra_node(silent, self._nodes))
        if spec.stateful:
            return self._of_stateful(task)
        node = self._home_node(task)
        if node is None or is_lost(node) or not may_keep(node, task.spec):
            return ANYWHERE
        is_present = self._nodes.presence(node.meta.id) is Presence.HEARD and not is_shutting_down(node)
        if is_present and not would_fit(task, node.meta.id):
            return ANYWHERE
        return Destination(node.meta.id, f"the slot waits for node {node.hostname}, which has its volumes")

    def _is_address_in_use(self, task: types.Task) -> bool:
        """Report whether another task of the service may still use one of this task's fixed addresses."""
        is_replacement = task.stand_in == types.STAND_IN_REPLACEMENT
        return any(
            uses_address(other, fixed)
            for other in self._placement.tasks_of(task.service_id).values()
            if is_on_node(other) and not (is_replacement and other.unreachable and is_wanted(other))
            for fixed in task.spec.addresses
        )

    def _of_stateful(self, task: types.Task) -> Destination | None:
        tasks = self._placement.in_slot(task)
        if any(map(is_on_node, tasks)):
            return None
        # The orphan's own worker is the only one that can tell when the orphan has stopped.
        orphan = machine.unconfirmed_orphan(tasks, self._nodes)
        node = self._home_node(task) if orphan is None else self._nodes.get(orphan.node_id)
        return ANYWHERE if node is None else Destination(node.meta.id, machine.waiting_advice(node))

    def deciding_nodes(self, task: types.Task) -> set[str]:
        """Return the ids of the nodes whose change can give a pending task another destination."""
        home = self._home(task)
        if home is None and not task.stand_in and not self._spec(task).stateful:
            return set()
        return {each.node_id for each in self._placement.in_slot(task)} | ({home.node_id} if home else set())

    def held_room(self) -> Iterator[types.Task]:
        """Yield the ended tasks whose room on their node is held for their successors.

        Another task could otherwise take the room during a restart, and so separate the slot from its data.
        """
        for last in self._transaction.get_index(Homes).vacated():
            tasks = self._placement.in_slot(last)
            is_awaited = any(is_wanted(each) and not is_placed(each) and self._home(each) for each in tasks)
            if is_awaited or (is_wanted(last) and may_restart(last, tasks, self._spec(last).restart)):
                yield last

    def record_move(self, assigned: types.Task, node: types.Node) -> types.Event | None:
        """Set `left_behind` on a task that was just given a node. Return an event if its slot has moved."""
        if assigned.stand_in == types.STAND_IN_EXTRA or (home := self._home(assigned)) is None:
            return None
        if home.node_id == node.meta.id:
            last = self._transaction.peek(types.Task, home.task_id)
            if (
                last is not None
                and last.spec_version == assigned.spec_version
                and last.HasField("left_behind")
            ):
                assigned.left_behind.CopyFrom(last.left_behind)
            return None
        former = self._nodes.get(home.node_id) or types.Node(hostname=home.node_id)
        names = list(home.volumes)
        there = types.Task(
            service_id=assigned.service_id, slot=assigned.slot, node_id=home.node_id, spec=assigned.spec
        )
        with suppress(SwarmnetError):  # the template itself also tells which volume is meant
            names = [expand(name, task_context(there, former)) for name in names]
        assigned.left_behind.CopyFrom(types.LocalVolumes(node_id=home.node_id, names=names))
        return types.Event(
            type=types.EVENT_TYPE_SERVICE,
            action="data-left-behind",
            subjects=[types.EventSubject(id=assigned.service_id, name=assigned.spec.name)],
            nodes=[home.node_id],
            attributes={
                "slot": str(assigned.slot),
                "volumes": ",".join(names),
                "node.old": former.hostname,
                "node.new": node.hostname,
            },
        )

    def _spec(self, task: types.Task) -> types.ServiceSpec:
        return (self._transaction.peek(types.Service, task.service_id) or task).spec

    def _home(self, task: types.Task) -> Home | None:
        return self._transaction.get_index(Homes).of(task)

    def _home_node(self, task: types.Task) -> types.Node | None:
        home = self._home(task)
        return None if home is None else self._nodes.get(home.node_id)
