"""The orchestrator, which creates the tasks that services need and replaces those that end or are lost.

It creates tasks and sets their desired state. Other control loops assign addresses, nodes and keys; the loops
communicate only through the store.

Each task belongs to a slot: a number from 1 for a replicated service, or a node for a global one. A slot has
one task that should run, or two during a start-first update; its other tasks are stopping or are history.
updates.py decides when a slot is updated, and restarts.py whether a task is restarted.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain, filterfalse
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.identity.roles import is_being_promoted, is_on_managers_host
from swarmnet.core.ids import make_task_id
from swarmnet.core.orchestrator import restarts
from swarmnet.core.orchestrator.attached import EXTERNAL_IMAGE
from swarmnet.core.orchestrator.constraints import allowed, has_platform
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.slots import jobs, updates
from swarmnet.core.orchestrator.slots.updates import Slot
from swarmnet.core.orchestrator.task_table import as_task_change, put_task, remove_task
from swarmnet.core.orchestrator.tasks import is_attachment, is_ended, is_in_doubt, is_lost, is_wanted
from swarmnet.core.store.state import Event, Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.loops.loop import Batch
from swarmnet.manager.loops.workqueue import WorkQueue
from swarmnet.manager.network.keymanager import request_limited_rotation
from swarmnet.manager.orchestrator import leases
from swarmnet.manager.orchestrator.rollbacks import prepare_rollback

KINDS = (types.Service, types.Task, types.Node, types.NetworkEndpoint, types.Network)
_TIMES: Final = ("state_at", "started_at")
_MAX_CHANGED: Final = 100
"""The limit on tasks created or changed in one pass. Planning and encoding them blocks the leader."""
_MAX_EXAMINED: Final = 700
"""The limit on tasks examined in one pass, which blocks the leader."""


class Orchestrator:
    """The orchestrator's control loop.

    Its queue holds service ids, including those of removed services that still have tasks. The id "" stands
    for all attachments.
    """

    def __init__(self) -> None:
        self._queue = WorkQueue(*KINDS, concerned=self._concerned, everything=_all_services)
        self._node_dependent: set[str] = set()
        """The ids of the services that a change to any node can affect."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        """Reconcile the tasks of the next queued services, up to one batch. Return when to run again."""
        if self._queue.begin(transaction, now):
            self._node_dependent.clear()
        work = _Pass(transaction, now, self._next_services(transaction))
        work.review_suspended_leases()
        work.orphan_lost_tasks()
        work.stop_unwanted_tasks()
        work.fill_slots()
        for id_ in work.settled():
            self._queue.settle(id_, work.due.get(id_))
        return self._queue.rest()

    def _next_services(self, transaction: Transaction) -> Sequence[str]:
        """Return the ids of the next services to reconcile, with about _MAX_EXAMINED tasks in total."""
        taken, tasks = [], 0
        for id_ in self._queue:
            taken.append(id_)
            if _depends_on_nodes(transaction.peek(types.Service, id_)):
                self._node_dependent.add(id_)
            tasks += 1 + len(transaction.get_index(Placement).tasks_of(id_))
            if tasks >= _MAX_EXAMINED:
                break
        return taken

    def _concerned(self, change: Event, transaction: Transaction) -> Iterable[str]:
        change = as_task_change(change)
        match change.old, change.new:
            case (types.Node() | None) as old, (types.Node() | None) as new if _relevant_state(
                old
            ) != _relevant_state(new):
                node = new if new is not None else old
                on_it = transaction.get_index(Placement).tasks_on(node.meta.id) if node is not None else {}
                suspended = leases.suspended_on(transaction, node.meta.id) if node is not None else ()
                return {*self._node_dependent, *(task.service_id for task in (*on_it.values(), *suspended))}
            case _, types.Node() as node if leases.suspended_on(transaction, node.meta.id):
                return ("",)
            case types.Network(attachable=True), _:
                return ("",)
            case (_, types.Task() as task) | (types.Task() as task, None):
                return (task.service_id,)
            case (_, types.Service() as service) | (types.Service() as service, None):
                return (service.meta.id,)
        return ()


def _all_services(transaction: Transaction) -> Iterable[str]:
    return chain(transaction.ids(types.Service), transaction.get_index(Placement).services())


def _relevant_state(node: types.Node | None) -> tuple[object, ...]:
    """Return the properties of a node that affect its tasks, for detecting relevant changes."""
    if node is None:
        return ()
    labels = sorted(node.labels.items()), sorted(node.capabilities.engine_labels.items())
    name, role = (node.hostname, node.name_taken), (node.role, is_on_managers_host(node))
    takes_tasks = node.availability, node.capabilities.network_only, is_being_promoted(node)
    return is_lost(node), is_in_doubt(node), takes_tasks, role, name, labels, node.data_path_address


def _depends_on_nodes(service: types.Service | None) -> bool:
    """Report whether a service is global or constrained, so that a change to any node can affect it."""
    if service is None:
        return False
    constrained = bool(service.spec.constraints or service.previous_spec.constraints)
    return constrained or service.spec.mode not in REPLICATED


class _Pass:
    """One orchestrator pass over some services, with a view of their tasks that includes its own changes."""

    def __init__(self, transaction: Transaction, now: float, service_ids: Sequence[str]) -> None:
        self._transaction = transaction
        self._now = now
        self._batch = Batch(_MAX_CHANGED)
        self._all = service_ids
        self._changed: set[str] = set()
        self.due: dict[str, float] = {}
        """The time of the next update step, by service id."""
        found = ((id_, transaction.peek(types.Service, id_)) for id_ in service_ids)
        self._services = {id_: each for id_, each in found if each is not None}
        self._tasks = {
            id_: task
            for each in service_ids
            for id_, task in transaction.get_index(Placement).tasks_of(each).items()
        }
        self._usable: dict[str, bool] = {}

    def _node(self, node_id: str) -> types.Node | None:
        return self._transaction.peek(types.Node, node_id)

    def _is_usable(self, node_id: str) -> bool:
        """Report whether a node is neither lost nor drained. Cached, as it is asked for every task."""
        if node_id not in self._usable:
            node = self._node(node_id)
            self._usable[node_id] = node is not None and not is_lost(node) and not _is_drained(node)
        return self._usable[node_id]

    def review_suspended_leases(self) -> None:
        """Resume the suspended leases whose node is back, and remove those whose node or network is gone."""
        transaction = self._transaction
        if "" not in self._all:
            return
        for lease in filter(leases.is_suspended, transaction.get_index(Placement).tasks_of("").values()):
            if self._batch.full:
                return
            node = self._node(lease.node_id)
            if (
                node is None
                or node.role != types.ROLE_WORKER
                or transaction.peek(types.Network, lease.spec.networks[0]) is None
                or not is_enabled(transaction, Feature.LEASES)
            ):
                remove_task(transaction, lease)
            elif not leases.resume(transaction, lease, node, self._now):
                continue
            self._changed.add("")
            self._batch.add(lease)

    def orphan_lost_tasks(self) -> None:
        """Mark the tasks on lost nodes as orphaned, and request key rotations for their networks.

        An unresponsive node may still hold the keys and even run the tasks. The rotation stops it from using
        addresses that are reassigned. Removing, fencing or force-draining a node triggers its own rotation.
        """
        silent: set[str] = set()
        for task in [each for each in self._tasks.values() if not self._is_usable(each.node_id)]:
            node = self._node(task.node_id)
            if not is_on_node(task) or not is_lost(node) or self._batch.full:
                continue
            self._orphan(task, node)
            if node is not None and not (node.fenced or node.drained_by_force):
                silent.update(task.spec.networks)
        request_limited_rotation(self._transaction, sorted(silent), "node down", self._now)

    def stop_unwanted_tasks(self) -> None:
        """Remove the tasks of removed services, and shut down tasks on nodes that are drained or no longer
        satisfy their constraints.
        """
        for task in list(self._tasks.values()):
            known = task.service_id in self._services
            if known and not task.spec.constraints and self._is_usable(task.node_id):
                continue
            if self._batch.full:
                return
            node = self._node(task.node_id)
            if is_attachment(task):
                if leases.is_suspended(task):
                    continue
                if is_ended(task) or (node is not None and not _may_keep(node, task)):
                    self._stop(task, types.TASK_STATE_REMOVE)
            elif not known:
                self._stop(task, types.TASK_STATE_REMOVE)
            elif node is not None and is_on_node(task) and not _may_keep(node, task):
                self._stop(task, types.TASK_STATE_SHUTDOWN)

    def settled(self) -> Iterable[str]:
        """Return the ids of the services that needed no change in this pass."""
        return () if self._batch.full else (each for each in self._all if each not in self._changed)

    def fill_slots(self) -> None:
        by_service: dict[str, list[types.Task]] = defaultdict(list)
        for task in self._tasks.values():
            by_service[task.service_id].append(task)
        for service in self._services.values():
            if self._batch.full:
                break
            tasks = by_service[service.meta.id]
            if is_job(service.spec):
                slots = self._job_slots(service, tasks)
                self._remove_all(list(jobs.redundant_tasks(service, slots)))
                self._fill_all(service, jobs.due(service, slots))
                continue
            replicated = service.spec.mode == types.SERVICE_MODE_REPLICATED
            slots = (
                self._replicated_slots(service, tasks)
                if replicated
                else self._global_slots(service, tasks, self._remove_all)
            )
            if (at := self._update(service, slots)) is not None:
                self.due[service.meta.id] = at
            self._fill_all(self._services[service.meta.id], slots)

    def _job_slots(self, service: types.Service, tasks: Iterable[types.Task]) -> list[Slot]:
        """Return a job's slots, and remove the tasks of earlier runs.

        A completed task counts regardless of what later happened to its node.
        """
        now = [
            task if task.spec_version == service.spec_version else self._stop(task, types.TASK_STATE_REMOVE)
            for task in tasks
        ]
        if service.spec.mode == types.SERVICE_MODE_REPLICATED_JOB:
            slots = {number: Slot(slot=number) for number in range(1, service.spec.replicas + 1)}
            for task in now:
                if task.slot in slots:
                    slots[task.slot].tasks.append(task)
            return list(slots.values())
        return self._global_slots(service, now, self._shut_down_all)

    def _replicated_slots(self, service: types.Service, tasks: Sequence[types.Task]) -> list[Slot]:
        slots = [Slot(slot=number) for number in range(1, service.spec.replicas + 1)]
        for task in tasks:
            if task.slot > len(slots):
                self._stop(task, types.TASK_STATE_REMOVE)
            else:
                slots[task.slot - 1].tasks.append(task)
        return slots

    def _global_slots(
        self,
        service: types.Service,
        tasks: Iterable[types.Task],
        stop: Callable[[Iterable[types.Task]], None],
    ) -> list[Slot]:
        """Return a global service's slots, one per eligible node.

        Tasks on ineligible nodes are passed to `stop`. A paused node gets no slot, so its tasks stay
        unchanged until it is active again.
        """
        by_node: dict[str, list[types.Task]] = defaultdict(list)
        for task in tasks:
            by_node[task.node_id].append(task)
        slots = []
        for node in self._transaction.scan(types.Node):
            here = by_node.pop(node.meta.id, [])
            fits = node.role == types.ROLE_WORKER and allowed(service.spec.constraints, node)
            if not fits or is_lost(node) or _is_drained(node, service.spec):
                stop(here)
            elif service.spec.mesh or node.availability == types.AVAILABILITY_ACTIVE:
                slots.append(Slot(node_id=node.meta.id, tasks=here))
        for left_over in by_node.values():
            self._remove_all(left_over)
        return slots

    def _update(self, service: types.Service, slots: Sequence[Slot]) -> float | None:
        """Advance the service's update by one step, or update slots that a finished update skipped.

        Return the time of the next step, or None.
        """
        updating = updates.is_in_progress(service)
        if not updating and (
            updates.is_paused(service) or not any(map(partial(updates.is_behind, service), slots))
        ):
            return None
        self._keep_unchanged_tasks(service, slots)
        self._clamp_future_times(service, slots)
        if updating:
            step = updates.step(service, slots, self._now, self._prepare_rollback)
        else:
            step = updates.catch_up(service, slots, self._now)
        if step.service is not None:
            self._put_service(step.service)
        for slot in step.replace:
            # A leader that is cut off would move every slot to the worker on its own host.
            waits = any(is_wanted(each) and is_in_doubt(self._node(each.node_id)) for each in slot.tasks)
            if not (waits or self._batch.full):
                self._replace(service, slot)
        return step.due

    def _keep_unchanged_tasks(self, service: types.Service, slots: Sequence[Slot]) -> None:
        """Move tasks to the new spec version in place if the new spec does not require replacing them."""
        making = updates.task_template(service.spec)
        for slot in slots:
            for i, task in enumerate(slot.tasks):
                if not is_wanted(task) or task.spec_version == service.spec_version or self._batch.full:
                    continue
                node = self._node(task.node_id)
                if updates.task_template(task.spec) == making and (
                    node is None
                    or (
                        allowed(service.spec.constraints, node) and has_platform(service.spec.platforms, node)
                    )
                ):
                    slot.tasks[i] = self._keep(task, service)

    def _clamp_future_times(self, service: types.Service, slots: Sequence[Slot]) -> None:
        """Reset task timestamps that lie in the future to now, so that an update waits only for its own
        delay.

        Such timestamps come from a previous leader with a fast clock, or from before this clock was set back.
        """
        now = stamp(self._now)
        for slot in slots:
            for i, task in enumerate(slot.tasks):
                if task.spec_version != service.spec_version or self._batch.full:
                    continue
                if ahead := [name for name in _TIMES if seconds(getattr(task, name)) > seconds(now)]:
                    slot.tasks[i] = changed = self._transaction.edit(task)
                    for name in ahead:
                        getattr(changed, name).CopyFrom(now)
                    self._put(changed)

    def _prepare_rollback(self, service: types.Service) -> str:
        """Prepare the service's previous spec for a rollback. Return an error message, or "" on success."""
        try:
            prepare_rollback(self._transaction, service, self._now)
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

    def _replace(self, service: types.Service, slot: Slot) -> None:
        """Create a task with the current spec in the slot. Stop the old task now, unless the order is
        start-first.
        """
        before = [task for task in slot.tasks if is_wanted(task)]
        if not _starts_first(service):
            for task in before:
                slot.tasks[slot.tasks.index(task)] = self._stop(task, types.TASK_STATE_SHUTDOWN)
        self._create(service, slot, self._now)

    def _fill_all(self, service: types.Service, slots: Sequence[Slot]) -> None:
        failures = 0
        for slot in slots:
            failures += self._fill(service, slot)
            if self._batch.full:
                break
        if failures:
            changed = self._transaction.edit(service)
            changed.update_status.failures += failures
            self._put_service(changed)

    def _fill(self, service: types.Service, slot: Slot) -> bool:
        """Ensure that the slot has one task that should run, applying the restart policy.

        Report whether a task was replaced that counts as a failure of the current update.
        """
        wanted = [task for task in slot.tasks if task.desired_state <= types.TASK_STATE_RUNNING]
        if len(wanted) == 1 and wanted[0].state <= types.TASK_STATE_RUNNING:
            return False
        if not wanted:
            self._create(service, slot, self._now)
            return False
        newest = [task for task in wanted if task.spec_version == service.spec_version]
        older = [task for task in wanted if task.spec_version != service.spec_version]
        best, *surplus = sorted(newest or older, key=_progress_key)
        waits_for_older = best.after in {task.meta.id for task in older}
        if newest and older and best.state != types.TASK_STATE_RUNNING and not waits_for_older:
            surplus += sorted(older, key=_progress_key)[1:]
        elif newest:
            surplus += older
        for task in surplus:
            self._stop(task, types.TASK_STATE_SHUTDOWN, superseded=best.state == types.TASK_STATE_RUNNING)
        if not is_ended(best) or not restarts.may_restart(best, slot.tasks, service.spec.restart):
            return False
        self._stop(best, types.TASK_STATE_SHUTDOWN)
        delay_s = restarts.delay_s(best, service.spec.restart) if newest else 0  # no delay for a new spec
        self._create(service, slot, self._now + delay_s)
        return updates.is_in_progress(service) and updates.failed_early(best, service)

    def _create(self, service: types.Service, slot: Slot, not_before: float) -> None:
        task = types.Task(
            meta=types.Meta(id=make_task_id(secrets.token_bytes(16), service.meta.id)),
            service_id=service.meta.id,
            slot=slot.slot,
            node_id=slot.node_id,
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
            task.after = next((t.meta.id for t in reversed(slot.tasks) if is_on_node(t)), "")
        self._put(task)
        slot.tasks.append(task)

    def _orphan(self, task: types.Task, node: types.Node | None) -> None:
        changed = self._transaction.edit(task)
        changed.state = types.TASK_STATE_ORPHANED
        changed.state_at.CopyFrom(stamp(self._now))
        changed.message = _orphan_reason(node)
        self._put(changed)

    def _shut_down_all(self, tasks: Iterable[types.Task]) -> None:
        """Shut down the tasks that have not ended. Ended tasks stay, as they record a job's completions."""
        for task in filterfalse(is_ended, tasks):
            self._stop(task, types.TASK_STATE_SHUTDOWN)

    def _remove_all(self, tasks: Iterable[types.Task]) -> None:
        for task in tasks:
            self._stop(task, types.TASK_STATE_REMOVE)

    def _stop(
        self, task: types.Task, desired: types.TaskState.ValueType, *, superseded: bool = False
    ) -> types.Task:
        """Raise the task's desired state to `desired` and return the task. An unassigned task is removed."""
        if task.state < types.TASK_STATE_ASSIGNED:
            desired = types.TASK_STATE_REMOVE
        if task.desired_state >= desired:
            return task
        changed = self._transaction.edit(task)
        changed.desired_state, changed.superseded = desired, superseded
        self._put(changed)
        return changed

    def _put(self, task: types.Task) -> None:
        put_task(self._transaction, task)
        self._tasks[task.meta.id] = task
        self._changed.add(task.service_id)
        self._batch.add(task)

    def _put_service(self, service: types.Service) -> None:
        self._transaction.put(service)
        self._services[service.meta.id] = service
        self._changed.add(service.meta.id)
        self._batch.add(service)


def _orphan_reason(node: types.Node | None) -> str:
    if node is None:
        return "its node was removed"
    return f"node {node.hostname} {'was drained by force' if node.drained_by_force else 'is down'}"


def _is_drained(node: types.Node, spec: types.ServiceSpec | None = None) -> bool:
    """Report whether tasks must leave a node: it is drained, is network-only, or is becoming a manager.

    Tasks of the routing mesh stay on drained nodes, and leases also on network-only ones.
    """
    if spec is not None and spec.image == EXTERNAL_IMAGE:
        return is_being_promoted(node)
    drained = node.availability == types.AVAILABILITY_DRAIN and not (spec is not None and spec.mesh)
    return drained or node.capabilities.network_only or is_being_promoted(node)


def _may_keep(node: types.Node, task: types.Task) -> bool:
    return not _is_drained(node, task.spec) and allowed(task.spec.constraints, node)


def _progress_key(task: types.Task) -> tuple[bool, int]:
    """Return a sort key that puts the most advanced live task first and ended tasks last."""
    return is_ended(task), -task.state


def _starts_first(service: types.Service) -> bool:
    return updates.policy_of(service).order == types.UPDATE_ORDER_START_FIRST
