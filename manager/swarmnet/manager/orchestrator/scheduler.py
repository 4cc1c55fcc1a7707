"""The scheduler: a node for every pending task, spread over those that can run it, or why none can.

Tasks of one service and version of its spec are of one kind: where one fits nowhere, none does. That is found
out once, and kept until something happens to a node (scheduler_stuck.py). What waits comes after what can be
placed: reasons are written down with what a pass has left.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from heapq import heapify, heappop, heapreplace
from typing import Final, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.generic_resources import choose
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.store.state import Event, Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.loops.loop import Batch
from swarmnet.manager.loops.workqueue import WorkQueue, soonest
from swarmnet.manager.network.endpoint_keys import sign_endpoints
from swarmnet.manager.orchestrator.scheduler_filters import (
    BY_LOAD,
    FIXED,
    Ask,
    Sifted,
    fits,
    generic_left,
    has_room,
    sift,
    why_none,
)
from swarmnet.manager.orchestrator.scheduler_stuck import Kind, Stuck, kind_of
from swarmnet.manager.orchestrator.scheduler_usage import Spread, Usage
from swarmnet.manager.orchestrator.start_first import Predecessors, starts_first
from swarmnet.manager.orchestrator.tasks import is_wanted, until_stopped

KINDS = (types.Task, types.Node, types.Network)

_FAILED_OFTEN: Final = 3
"""A node where a service failed as often as this comes last for it."""
_LOOKS: Final = 5_000
"""How often one pass may look at a node: it holds up everything else on the leader."""


class Scheduler:
    """The queue has services; "" stands for all tasks that are of none."""

    def __init__(self) -> None:
        self._queue = WorkQueue(*KINDS, concerned=self._concerned, everything=_all_waiting)
        self._changed: set[str] = set()
        """Ids of the nodes that there may be room on now."""
        self._stuck = Stuck()
        self._until: dict[str, dict[str, float]] = {}
        """When the restart of a task is due, by the queue's time, as it was first noted; by service, then
        task."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        """Assign what is pending and due; wake when the next restart is due."""
        if self._queue.begin(transaction, now):
            self._stuck.clear()
            self._until.clear()
        self._stuck.changed(self._changed)
        self._changed.clear()
        work, untold = _Pass(transaction, now), list[Untold]()
        for service_id in self._queue:
            self._look_at(service_id, work, untold)
            if work.is_over:
                break
        self._queue.add(*self._stuck.released(work), *self._stuck.explained(work, now))
        work.tell(untold)
        work.put_placed()
        return soonest(self._queue.rest(), self._stuck.rest(now))

    def _concerned(self, change: Event, transaction: Transaction) -> Iterable[str]:
        """The service whose task waits for a node, or for another task's end or start. Nodes that may have
        room are noted besides."""
        match change.old, change.new:
            case types.Task() as old, (types.Task() | None) as new if is_on_node(old):
                if new is not None and is_on_node(new):
                    runs = new.state == types.TASK_STATE_RUNNING != old.state
                    waiting = runs and transaction.get_index(Placement).unplaced_of(new.service_id)
                    return (new.service_id,) if waiting else ()
                self._changed.add(old.node_id)
                return (old.service_id,)
            case (_, types.Task() as task) | (types.Task() as task, None):
                return (task.service_id,) if task.state < types.TASK_STATE_ASSIGNED else ()
            case (_, types.Node() as node) | (types.Node() as node, None):
                self._changed.add(node.meta.id)
        return ()

    def _look_at(self, service_id: str, work: _Pass, untold: list[Untold]) -> None:
        """Place what can be placed of the service. `untold`: tasks that cannot, and do not say so yet."""
        noted, until = self._until.pop(service_id, {}), dict[str, float]()
        kinds: dict[Kind, int] = defaultdict(int)
        settled = True
        for task in work.pending(service_id):
            if (left_s := self._left_s(task, noted, work.now)) > 0:
                until[task.meta.id] = self._queue.time_s + left_s
                continue
            if work.waits(task):
                continue
            kind = kind_of(task)
            if not (reason := self._stuck.reason(kind)):
                if work.is_over:
                    self._until[service_id] = {**noted, **until}
                    return
                settled &= bool(reason := work.place(task, kind))
                if not reason:
                    continue
                self._stuck.note(kind, task, reason, work.now)
            if starts_first(task) and (not self._stuck.is_sure(kind) or work.gets_way(task)):
                settled = False
                continue
            kinds[kind] += 1
            if task.message != reason:
                untold.append((task, reason))
                settled = False
        self._stuck.count(service_id, kinds)
        if until:
            self._until[service_id] = until
        if settled:
            first = min(until.values(), default=None)
            self._queue.settle(service_id, None if first is None else work.now + first - self._queue.time_s)

    def _left_s(self, task: types.Task, noted: Mapping[str, float], now: float) -> float:
        """The time until the task's restart is due: never longer than it was when the task was made."""
        at = seconds(task.not_before) if task.HasField("not_before") else 0.0
        if at <= now:
            return 0.0
        if (until := noted.get(task.meta.id)) is not None:
            return until - self._queue.time_s
        return min(at - now, at - seconds(task.meta.created_at))


Untold: TypeAlias = tuple[types.Task, str]
"""A task, and why it fits nowhere."""


def _all_waiting(transaction: Transaction) -> Iterable[str]:
    return transaction.get_index(Placement).services_unplaced()


_Load: TypeAlias = tuple[bool, tuple[int, ...], int, int, int]
"""How much speaks against a node; the last number is the node's own."""


class _Candidates:
    """The nodes that have room for tasks of one kind.

    While tasks are placed, loads only grow. So what was noted of a node is never more than its load is now,
    and only those that come first have to be looked at again.
    """

    def __init__(self, nodes: Iterable[types.Node], load: Callable[[types.Node], _Load]) -> None:
        self._load = load
        self._noted = [(load(node), node.meta.id, node) for node in nodes]
        heapify(self._noted)

    def least(self, ask: Ask) -> types.Node | None:
        """The least loaded node that still has room."""
        while self._noted:
            noted, id_, node = self._noted[0]
            if (now := self._load(node)) != noted:
                heapreplace(self._noted, (now, id_, node))
            elif has_room(ask, node):
                return node
            else:
                heappop(self._noted)
        return None


class _Pass:
    """How full the nodes are, kept up to date while tasks are placed."""

    def __init__(self, transaction: Transaction, now: float) -> None:
        self.now = now
        self._batch = Batch()
        self._looks = 0
        self._placed: list[types.Task] = []
        self._transaction = transaction
        self._asks: dict[Kind, Ask] = {}
        self._candidates: dict[Kind, _Candidates] = {}
        self._spreads: dict[str, dict[tuple[str, ...], Spread]] = defaultdict(dict)
        """How a service is spread over the nodes, by service and by what it prefers."""
        self._fixed: dict[tuple[object, ...], Sifted] = {}
        """The nodes that pass the filters of FIXED, by Ask.fixed: most services ask the same of a
        node."""
        self._predecessors: dict[str, Predecessors] = {}

    @cached_property
    def _usage(self) -> Usage:
        return Usage(self._transaction.get_index(Placement), self.now)

    @cached_property
    def _workers(self) -> list[types.Node]:
        return [node for node in self._transaction.scan(types.Node) if node.role == types.ROLE_WORKER]

    @property
    def is_over(self) -> bool:
        return self._batch.full or self.looked_enough

    @property
    def looked_enough(self) -> bool:
        return self._looks >= _LOOKS

    @property
    def count(self) -> int:
        return len(self._workers)

    def pending(self, service_id: str) -> Iterator[types.Task]:
        """Tasks of the service that only need a node."""
        for task in self._transaction.get_index(Placement).unplaced_of(service_id).values():
            if task.state == types.TASK_STATE_PENDING and is_wanted(task):
                yield task

    def waits(self, task: types.Task) -> bool:
        """Whether the task before it in its place has to end first."""
        before = self._transaction.peek(types.Task, task.after) if task.after else None
        return before is not None and is_on_node(before)

    def place(self, task: types.Task, kind: Kind) -> str:
        """Assign the task, or say why not."""
        ask = self._ask(task, kind)
        if (candidates := self._candidates.get(kind)) is None:
            candidates = self._candidates[kind] = self._find_candidates(ask)
        if (node := candidates.least(ask)) is None:
            return self.why_nowhere(task)
        # What the decision rests on: a node or network that changes meanwhile brings it back here.
        self._transaction.get(types.Node, node.meta.id)
        for network_id in task.spec.networks:
            self._transaction.get(types.Network, network_id)
        assigned = self._transaction.edit(task)
        assigned.node_id, assigned.state, assigned.message = node.meta.id, types.TASK_STATE_ASSIGNED, ""
        assigned.state_at.CopyFrom(stamp(self.now))
        if ask.generic:
            assigned.generic_resources.extend(choose(generic_left(ask, node), ask.generic))
        self._usage.add(assigned)
        for spread in self._spreads[task.service_id].values():
            spread.add(node, 1)
        self._placed.append(assigned)
        self._batch.add(assigned)
        return ""

    def gets_way(self, task: types.Task) -> bool:
        """Have a task that fits nowhere wait for the end of the one before, if that makes room for it."""
        if self._batch.full:
            return False
        if (known := self._predecessors.get(task.service_id)) is None:
            placed = (each for each in self._placed if each.service_id == task.service_id)
            known = Predecessors(
                [*self._transaction.get_index(Placement).tasks_of(task.service_id).values(), *placed]
            )
            self._predecessors[task.service_id] = known

        def would_fit(before: types.Task) -> bool:
            with self._usage.without(before):
                return self.fits(task, before.node_id)

        if (before := known.giving_way(task, would_fit)) is None:
            return False
        changed = self._transaction.edit(task)
        changed.after, changed.message = before.meta.id, until_stopped(before.meta.id)
        self._transaction.put(changed)
        self._batch.add(changed)
        return True

    def fits(self, task: types.Task, node_id: str) -> bool:
        """Whether the node can run it now."""
        self._looks += 1
        node = self._transaction.peek(types.Node, node_id)
        return (
            node is not None and node.role == types.ROLE_WORKER and fits(self._ask(task, kind_of(task)), node)
        )

    def why_nowhere(self, task: types.Task) -> str:
        self._looks += self.count
        ask = self._ask(task, kind_of(task))
        nodes, reasons = self._sifted(ask)
        return why_none([*reasons, *sift(BY_LOAD, ask, nodes)[1]])

    def tell(self, untold: Iterable[Untold]) -> None:
        """Have tasks say why they wait, as many as there is room for."""
        for task, reason in untold:
            if self._batch.full:
                break
            changed = self._transaction.edit(task)
            changed.message = reason
            self._transaction.put(changed)
            self._batch.add(changed)

    def _ask(self, task: types.Task, kind: Kind) -> Ask:
        if kind not in self._asks:
            networks = (self._transaction.peek(types.Network, each) for each in task.spec.networks)
            encrypted = any(network is not None and network.encrypted for network in networks)
            self._asks[kind] = Ask.of(task, self._usage, encrypted=encrypted)
        return self._asks[kind]

    def _find_candidates(self, ask: Ask) -> _Candidates:
        self._looks += self.count
        task, nodes = ask.task, self._sifted(ask)[0]
        if ask.needs_room:
            nodes = [node for node in nodes if has_room(ask, node)]
        preferences, tasks = tuple(task.spec.placement_preferences), self._usage.of_service[task.service_id]
        spread = self._spreads[task.service_id].get(preferences) or Spread(preferences, tasks, self._workers)
        self._spreads[task.service_id][preferences] = spread
        failures = self._usage.failures(task.service_id, task.spec_version)

        def load(node: types.Node) -> _Load:
            """Spread the service as it prefers, then over the nodes, then the nodes' tasks in all."""
            id_ = node.meta.id
            failing = failures[id_] >= _FAILED_OFTEN
            return failing, spread.key(node), tasks[id_], self._usage.tasks[id_], node.index

        return _Candidates(nodes, load)

    def _sifted(self, ask: Ask) -> Sifted:
        """The nodes that may run the task, however much they have to do. A global service's task is made for
        one node."""
        if node_id := ask.task.node_id:
            node = self._transaction.peek(types.Node, node_id)
            return sift(FIXED, ask, [node] if node is not None and node.role == types.ROLE_WORKER else [])
        if ask.fixed not in self._fixed:
            self._fixed[ask.fixed] = sift(FIXED, ask, self._workers)
        return self._fixed[ask.fixed]

    def put_placed(self) -> None:
        """Sign the endpoints of all tasks that were placed, and put these tasks."""
        if self._placed:
            sign_endpoints(self._transaction, self._placed)
        for task in self._placed:
            self._transaction.put(task)
