"""The orchestrator: as many tasks as the services ask for, and successors of those that ended or were lost.

It makes tasks and says what they are to become (desired_state). Addresses, nodes and keys are other loops'
work; it sees theirs in the state, as they see its.

A service's task has a place: a slot from 1 of a replicated service, a node of a global one. Each place has
one task that is to run, and while it is updated start-first the one before as well; the others in it are its
history, or are on their way out. Which places are updated when is `updates`' to say, what is started again
`restarts`'.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain, filterfalse
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.ids import make_task_id
from swarmnet.core.orchestrator import restarts
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.store.state import Event, Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.cluster.roles import is_leaving_work, is_on_managers_host
from swarmnet.manager.loops.loop import Batch
from swarmnet.manager.loops.workqueue import WorkQueue
from swarmnet.manager.network.keymanager import request_limited_rotation
from swarmnet.manager.orchestrator import jobs, updates
from swarmnet.manager.orchestrator.constraints import allowed
from swarmnet.manager.orchestrator.rollbacks import settle_return
from swarmnet.manager.orchestrator.tasks import is_attachment, is_ended, is_lost, is_wanted
from swarmnet.manager.orchestrator.updates import Place

KINDS = (types.Service, types.Task, types.Node)
_TIMES: Final = ("state_at", "started_at")
_CHANGED_AT_ONCE: Final = 100
"""Tasks that one pass makes or changes: to plan and to encode them holds up everything else on the leader."""
_TASKS_AT_ONCE: Final = 700
"""Tasks that one pass looks at: it holds up everything else on the leader."""


class Orchestrator:
    """The queue has services, also those that are gone and have tasks; "" stands for all attachments."""

    def __init__(self) -> None:
        self._queue = WorkQueue(*KINDS, concerned=self._concerned, everything=_all_services)
        self._by_nodes: set[str] = set()
        """Ids of the services to which a change of any node may mean something."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        """One pass over services that something happened to; it stops when its batch is full."""
        if self._queue.begin(transaction, now):
            self._by_nodes.clear()
        work = _Pass(transaction, now, self._take_some(transaction))
        work.give_up_lost_nodes()
        work.stop_the_unwanted()
        work.fill_places()
        for id_ in work.settled():
            self._queue.settle(id_, work.due.get(id_))
        return self._queue.rest()

    def _take_some(self, transaction: Transaction) -> Sequence[str]:
        """Ids of the next services, with not too many tasks together."""
        taken, tasks = [], 0
        for id_ in self._queue:
            taken.append(id_)
            if _depends_on_nodes(transaction.peek(types.Service, id_)):
                self._by_nodes.add(id_)
            tasks += 1 + len(transaction.get_index(Placement).tasks_of(id_))
            if tasks >= _TASKS_AT_ONCE:
                break
        return taken

    def _concerned(self, change: Event, transaction: Transaction) -> Iterable[str]:
        match change.old, change.new:
            case (types.Node() | None) as old, (types.Node() | None) as new if _meaning(old) != _meaning(new):
                node = new if new is not None else old
                on_it = transaction.get_index(Placement).tasks_on(node.meta.id) if node is not None else {}
                return {*self._by_nodes, *(task.service_id for task in on_it.values())}
            case (_, types.Task() as task) | (types.Task() as task, None):
                return (task.service_id,)
            case (_, types.Service() as service) | (types.Service() as service, None):
                return (service.meta.id,)
        return ()


def _all_services(transaction: Transaction) -> Iterable[str]:
    return chain(transaction.ids(types.Service), transaction.get_index(Placement).services())


def _meaning(node: types.Node | None) -> tuple[object, ...]:
    """All of a node that decides about its tasks."""
    if node is None:
        return ()
    labels = sorted(node.labels.items()), sorted(node.capabilities.engine_labels.items())
    name, role = (node.hostname, node.name_taken), (node.role, is_on_managers_host(node))
    return is_lost(node), _is_drained(node), role, node.availability, name, labels


def _depends_on_nodes(service: types.Service | None) -> bool:
    """Whether a change of any node may mean something to its tasks, not only of those that they are on."""
    if service is None:
        return False
    constrained = bool(service.spec.constraints or service.previous_spec.constraints)
    return constrained or service.spec.mode not in REPLICATED


class _Pass:
    """The tasks of these services, as they are after what the pass has changed so far."""

    def __init__(self, transaction: Transaction, now: float, service_ids: Sequence[str]) -> None:
        self._transaction = transaction
        self._now = now
        self._batch = Batch(_CHANGED_AT_ONCE)
        self._all = service_ids
        self._changed: set[str] = set()
        self.due: dict[str, float] = {}
        """When the next step of a service's update is due, by service id."""
        found = ((id_, transaction.peek(types.Service, id_)) for id_ in service_ids)
        self._services = {id_: each for id_, each in found if each is not None}
        self._tasks = {
            id_: task
            for each in service_ids
            for id_, task in transaction.get_index(Placement).tasks_of(each).items()
        }
        self._good: dict[str, bool] = {}

    def _node(self, node_id: str) -> types.Node | None:
        return self._transaction.peek(types.Node, node_id)

    def _is_good(self, node_id: str) -> bool:
        """Whether the node is neither lost nor drained. Most tasks are on such nodes, and have nothing to
        fear."""
        if node_id not in self._good:
            node = self._node(node_id)
            self._good[node_id] = node is not None and not is_lost(node) and not _is_drained(node)
        return self._good[node_id]

    def give_up_lost_nodes(self) -> None:
        """Tasks on lost nodes end as orphans.

        A silent node may still hold its networks' keys, and even run the tasks: the networks are rekeyed, so
        that it cannot speak for addresses that others get. Who removes, fences or drains it by force sees
        to that itself.
        """
        silent: set[str] = set()
        for task in [each for each in self._tasks.values() if not self._is_good(each.node_id)]:
            node = self._node(task.node_id)
            if not is_on_node(task) or not is_lost(node) or self._batch.full:
                continue
            self._orphan(task, node)
            if node is not None and not (node.fenced or node.drained_by_force):
                silent.update(task.spec.networks)
        request_limited_rotation(self._transaction, sorted(silent), "node down", self._now)

    def stop_the_unwanted(self) -> None:
        """Tasks of removed services go; those on nodes that are drained, or that their constraints no longer
        allow, stop and get successors elsewhere."""
        for task in list(self._tasks.values()):
            known = task.service_id in self._services
            if known and not task.spec.constraints and self._is_good(task.node_id):
                continue
            if self._batch.full:
                return
            node = self._node(task.node_id)
            if is_attachment(task):
                if is_ended(task) or (node is not None and not _may_keep(node, task)):
                    self._stop(task, types.TASK_STATE_REMOVE)
            elif not known:
                self._stop(task, types.TASK_STATE_REMOVE)
            elif node is not None and is_on_node(task) and not _may_keep(node, task):
                self._stop(task, types.TASK_STATE_SHUTDOWN)

    def settled(self) -> Iterable[str]:
        """Ids of the services for which there was nothing to do."""
        return () if self._batch.full else (each for each in self._all if each not in self._changed)

    def fill_places(self) -> None:
        by_service: dict[str, list[types.Task]] = defaultdict(list)
        for task in self._tasks.values():
            by_service[task.service_id].append(task)
        for service in self._services.values():
            if self._batch.full:
                break
            tasks = by_service[service.meta.id]
            if is_job(service.spec):
                places = self._places_of_job(service, tasks)
                self._stop_all(list(jobs.needless(service, places)))
                self._fill_all(service, jobs.due(service, places))
                continue
            replicated = service.spec.mode == types.SERVICE_MODE_REPLICATED
            places = (
                self._slots(service, tasks) if replicated else self._nodes_of(service, tasks, self._stop_all)
            )
            if (at := self._update(service, places)) is not None:
                self.due[service.meta.id] = at
            self._fill_all(self._services[service.meta.id], places)

    def _places_of_job(self, service: types.Service, tasks: Iterable[types.Task]) -> list[Place]:
        """What completed on a node counts, whatever became of the node; tasks of earlier runs go."""
        now = [
            task if task.spec_version == service.spec_version else self._stop(task, types.TASK_STATE_REMOVE)
            for task in tasks
        ]
        if service.spec.mode == types.SERVICE_MODE_REPLICATED_JOB:
            places = {slot: Place(slot=slot) for slot in range(1, service.spec.replicas + 1)}
            for task in now:
                if task.slot in places:
                    places[task.slot].tasks.append(task)
            return list(places.values())
        return self._nodes_of(service, now, self._end_all)

    def _slots(self, service: types.Service, tasks: Sequence[types.Task]) -> list[Place]:
        places = [Place(slot=slot) for slot in range(1, service.spec.replicas + 1)]
        for task in tasks:
            if task.slot > len(places):
                self._stop(task, types.TASK_STATE_REMOVE)
            else:
                places[task.slot - 1].tasks.append(task)
        return places

    def _nodes_of(
        self,
        service: types.Service,
        tasks: Iterable[types.Task],
        leave: Callable[[Iterable[types.Task]], None],
    ) -> list[Place]:
        """The nodes that are to have a task. What is on a paused node stays as it is, and catches up later.
        What is on others is stopped by `leave`."""
        by_node: dict[str, list[types.Task]] = defaultdict(list)
        for task in tasks:
            by_node[task.node_id].append(task)
        places = []
        for node in self._transaction.scan(types.Node):
            here = by_node.pop(node.meta.id, [])
            fits = node.role == types.ROLE_WORKER and allowed(service.spec.constraints, node)
            if not fits or is_lost(node) or _is_drained(node, service.spec):
                leave(here)
            elif service.spec.mesh or node.availability == types.AVAILABILITY_ACTIVE:
                places.append(Place(node_id=node.meta.id, tasks=here))
        for left_over in by_node.values():
            self._stop_all(left_over)
        return places

    def _update(self, service: types.Service, places: Sequence[Place]) -> float | None:
        """Take one step of the service's update, or for places that the update has passed by; returns when
        the next step is due."""
        moving = updates.is_moving(service)
        if not moving and (
            updates.is_paused(service) or not any(map(partial(updates.is_behind, service), places))
        ):
            return None
        self._keep_what_fits(service, places)
        self._bring_back_to_now(service, places)
        if moving:
            step = updates.step(service, places, self._now, self._obstacle)
        else:
            step = updates.catch_up(service, places, self._now)
        if step.service is not None:
            self._put_service(step.service)
        for place in step.replace:
            if not self._batch.full:
                self._replace(service, place)
        return step.due

    def _keep_what_fits(self, service: types.Service, places: Sequence[Place]) -> None:
        """Tasks for which the new spec changes nothing get it without being replaced."""
        making = updates.making(service.spec)
        for place in places:
            for i, task in enumerate(place.tasks):
                if not is_wanted(task) or task.spec_version == service.spec_version or self._batch.full:
                    continue
                node = self._node(task.node_id)
                if updates.making(task.spec) == making and (
                    node is None or allowed(service.spec.constraints, node)
                ):
                    place.tasks[i] = self._keep(task, service)

    def _bring_back_to_now(self, service: types.Service, places: Sequence[Place]) -> None:
        """Times that are still to come were written by a clock that was ahead: another leader's, or this one
        before it was set back. They become now, so that an update waits for no longer than its own delay."""
        now = stamp(self._now)
        for place in places:
            for i, task in enumerate(place.tasks):
                if task.spec_version != service.spec_version or self._batch.full:
                    continue
                if ahead := [name for name in _TIMES if seconds(getattr(task, name)) > seconds(now)]:
                    place.tasks[i] = changed = self._transaction.edit(task)
                    for name in ahead:
                        getattr(changed, name).CopyFrom(now)
                    self._put(changed)

    def _obstacle(self, service: types.Service) -> str:
        """Why the service cannot be rolled back; empty if its previous spec fits the swarm as that is now."""
        try:
            settle_return(self._transaction, service, self._now)
        except SwarmnetError as error:
            return error.message
        return ""

    def _keep(self, task: types.Task, service: types.Service) -> types.Task:
        kept = self._transaction.edit(task)
        kept.spec.CopyFrom(service.spec)
        kept.spec.ClearField("as_given")
        kept.spec.ClearField("sent")
        kept.spec_version = service.spec_version
        kept.kept = True
        self._put(kept)
        return kept

    def _replace(self, service: types.Service, place: Place) -> None:
        """Have a task of the newest spec in the place: beside the one before until it runs, or after it."""
        before = [task for task in place.tasks if is_wanted(task)]
        if not _starts_first(service):
            for task in before:
                place.tasks[place.tasks.index(task)] = self._stop(task, types.TASK_STATE_SHUTDOWN)
        self._create(service, place, self._now)

    def _fill_all(self, service: types.Service, places: Sequence[Place]) -> None:
        failures = 0
        for place in places:
            failures += self._fill(service, place)
            if self._batch.full:
                break
        if failures:
            changed = self._transaction.edit(service)
            changed.update_status.failures += failures
            self._put_service(changed)

    def _fill(self, service: types.Service, place: Place) -> bool:
        """Have one task that is to run. Returns whether one was replaced that failed an update."""
        wanted = [task for task in place.tasks if task.desired_state <= types.TASK_STATE_RUNNING]
        if len(wanted) == 1 and wanted[0].state <= types.TASK_STATE_RUNNING:
            return False
        if not wanted:
            self._create(service, place, self._now)
            return False
        newest = [task for task in wanted if task.spec_version == service.spec_version]
        older = [task for task in wanted if task.spec_version != service.spec_version]
        best, *surplus = sorted(newest or older, key=_how_far)
        gives_way = best.after in {task.meta.id for task in older}
        if newest and older and best.state != types.TASK_STATE_RUNNING and not gives_way:
            surplus += sorted(older, key=_how_far)[1:]
        elif newest:
            surplus += older
        for task in surplus:
            self._stop(task, types.TASK_STATE_SHUTDOWN, superseded=best.state == types.TASK_STATE_RUNNING)
        if not is_ended(best) or not restarts.may_restart(best, place.tasks, service.spec.restart):
            return False
        self._stop(best, types.TASK_STATE_SHUTDOWN)
        delay_s = restarts.delay_s(best, service.spec.restart) if newest else 0  # another spec starts afresh
        self._create(service, place, self._now + delay_s)
        return updates.is_moving(service) and updates.failed_early(best, service)

    def _create(self, service: types.Service, place: Place, not_before: float) -> None:
        task = types.Task(
            meta=types.Meta(id=make_task_id(secrets.token_bytes(16), service.meta.id)),
            service_id=service.meta.id,
            slot=place.slot,
            node_id=place.node_id,
            spec=service.spec,
            spec_version=service.spec_version,
            state=types.TASK_STATE_NEW,
            desired_state=types.TASK_STATE_RUNNING,
            state_at=stamp(self._now),
        )
        task.spec.ClearField("as_given")
        task.spec.ClearField("sent")
        if not_before > self._now:
            task.not_before.CopyFrom(stamp(not_before))
        if not _starts_first(service):
            task.after = next((t.meta.id for t in reversed(place.tasks) if is_on_node(t)), "")
        self._put(task)
        place.tasks.append(task)

    def _orphan(self, task: types.Task, node: types.Node | None) -> None:
        changed = self._transaction.edit(task)
        changed.state = types.TASK_STATE_ORPHANED
        changed.state_at.CopyFrom(stamp(self._now))
        changed.message = _why_lost(node)
        self._put(changed)

    def _end_all(self, tasks: Iterable[types.Task]) -> None:
        """Stop those that have not ended. The others stay: what a job has completed counts."""
        for task in filterfalse(is_ended, tasks):
            self._stop(task, types.TASK_STATE_SHUTDOWN)

    def _stop_all(self, tasks: Iterable[types.Task]) -> None:
        for task in tasks:
            self._stop(task, types.TASK_STATE_REMOVE)

    def _stop(
        self, task: types.Task, desired: types.TaskState.ValueType, *, superseded: bool = False
    ) -> types.Task:
        """Have the task stop. A task that has no node yet leaves no history."""
        if task.state < types.TASK_STATE_ASSIGNED:
            desired = types.TASK_STATE_REMOVE
        if task.desired_state >= desired:
            return task
        changed = self._transaction.edit(task)
        changed.desired_state, changed.superseded = desired, superseded
        self._put(changed)
        return changed

    def _put(self, task: types.Task) -> None:
        self._transaction.put(task)
        self._tasks[task.meta.id] = task
        self._changed.add(task.service_id)
        self._batch.add(task)

    def _put_service(self, service: types.Service) -> None:
        self._transaction.put(service)
        self._services[service.meta.id] = service
        self._changed.add(service.meta.id)
        self._batch.add(service)


def _why_lost(node: types.Node | None) -> str:
    if node is None:
        return "its node was removed"
    return f"node {node.hostname} {'was drained by force' if node.drained_by_force else 'is down'}"


def _is_drained(node: types.Node, spec: types.ServiceSpec | None = None) -> bool:
    """Whether the node gives up its tasks, also because it becomes a manager: managers run none. The mesh's
    tasks stay on drained nodes."""
    drained = node.availability == types.AVAILABILITY_DRAIN and not (spec is not None and spec.mesh)
    return drained or is_leaving_work(node)


def _may_keep(node: types.Node, task: types.Task) -> bool:
    return not _is_drained(node, task.spec) and allowed(task.spec.constraints, node)


def _how_far(task: types.Task) -> tuple[bool, int]:
    """The key for sorting tasks: one that runs comes first, ended ones come last."""
    return is_ended(task), -task.state


def _starts_first(service: types.Service) -> bool:
    return updates.policy_of(service).order == types.UPDATE_ORDER_START_FIRST
