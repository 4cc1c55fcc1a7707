"""Keeps a stateful task from being a second writer of a host directory, a file server or a plugin.

Such storage has no copies to search for, and ties no slot to a node. Its writers are known from the stored
tasks, and from the workers' reports of those that a removal or a recovery has taken out of the state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import filterfalse
from typing import NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_8, supported_version
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import is_local_volume
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.nodes import has_left, is_lost
from swarmnet.core.orchestrator.slots.volumes.names import locations_on
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked, Fresh, list_nodes
from swarmnet.core.orchestrator.slots.volumes.seeker import Seeker
from swarmnet.core.orchestrator.slots.volumes.twins import RENAME_ADVICE, are_twins, repository_of
from swarmnet.core.orchestrator.storage import Kind, Storage, declared_backing, may_be_shared
from swarmnet.core.orchestrator.tasks import is_ended, is_wanted
from swarmnet.core.text.timestamps import seconds


class _Overlap(NamedTuple):
    """A mount of the pending task that another task writes to on `node`."""

    node: types.Node
    location: str
    mount: types.Mount
    is_shared: bool


class Exclusion:
    """The check of one pending task. `task` has all its mounts, unlike the seeker's."""

    def __init__(self, seeker: Seeker, task: types.Task) -> None:
        self._seeker, self._task, self._transaction = seeker, task, seeker.transaction
        self._placement = seeker.transaction.get_index(Placement)
        self._reports = seeker.homes.reports

    def check(self) -> Blocked | Fresh:
        """Return why the task must wait, or else the nodes that it must avoid."""
        if not self._seeker.is_stateful_writer or not self._guarded_on(types.Node()):
            return Fresh()
        return (
            self._await_reports() or self._await_unlisted() or self._await_removed() or self._keep_off_twins()
        )

    # After a recovery

    def _await_reports(self) -> Blocked | None:
        """Wait for the nodes on which the slot may have started since the recovered state was saved."""
        if self._seeker.written:
            return None  # `search` waits for them, and lets an operator choose a copy instead
        nodes = [node for node in self._seeker.unreported_nodes() if self._may_run_slot(node)]
        if not nodes or self._was_found_at_recovery():
            return None
        return Blocked(
            f"the swarm was recovered, and the slot may still run on {list_nodes(nodes)}. It waits until "
            "those nodes have connected or are removed"
        )

    def _may_run_slot(self, node: types.Node) -> bool:
        is_new = seconds(self._seeker.service.meta.created_at) > seconds(node.recovered_at)
        return bool(self._task.slot) and not (is_new and is_lost(node))

    def _was_found_at_recovery(self) -> bool:
        return any(self._is_own(found) for node in self._workers for found in node.recovered_running)

    def _is_own(self, running: types.RunningSlot) -> bool:
        return (running.service_id, running.slot) == (self._task.service_id, self._task.slot)

    # Writers that only their workers know

    def _await_unlisted(self) -> Blocked | None:
        """Wait for the slot's own task from before a recovery, and for stateful tasks of removed services.

        Only what a worker ran at a recovery can stop an established service. Any worker could claim more.
        """
        for node in self._workers:
            recovered = {running.task_id for running in node.recovered_running}
            for running in filter(self._is_unlisted, node.capabilities.volumes.running):
                is_recovered = running.task_id in recovered
                if is_recovered and self._task.slot and self._is_own(running):
                    return _await_stop("its previous task", node)
                if self._transaction.peek(types.Service, running.service_id) is None:
                    overlaps = self._overlaps if is_recovered else self._new_overlaps
                    if wait := self._await_writer(overlaps(node, running.locations)):
                        return wait
        return None

    def _is_unlisted(self, running: types.RunningSlot) -> bool:
        """Report whether the state has no task that shows when this one has stopped."""
        stored = self._transaction.peek(types.Task, running.task_id)
        return stored is None or not was_assigned(stored) or stored.state == types.TASK_STATE_ORPHANED

    # Other services

    def _await_removed(self) -> Blocked | None:
        """Wait for the tasks of removed services that are still stopping, as after `stack deploy --prune`."""
        for service_id in filter(None, self._placement.services()):
            if self._transaction.peek(types.Service, service_id) is None:
                for task, node in self._with_nodes(filter(is_on_node, self._tasks_of(service_id))):
                    if wait := self._await_writer(self._overlaps(node, locations_on(task, node))):
                        return wait
        return None

    def _await_writer(self, overlaps: Iterable[_Overlap]) -> Blocked | None:
        for node, _, mount, is_shared in overlaps:
            if is_shared or (self._is_allowed_on(node) and not is_lost(node)):
                return _await_stop(f"a removed service's task that writes to {_name(mount)}", node)
        return None

    def _is_allowed_on(self, node: types.Node) -> bool:
        return allowed(self._task.spec.constraints, node) and self._task.node_id in ("", node.meta.id)

    def _keep_off_twins(self) -> Blocked | Fresh:
        """Wait for a service that seems to be this one under another name.

        A service that has its own directory on another node only keeps off the other's.
        """
        avoid, advice = set[str](), ""
        for twin, overlap in self._twin_overlaps():
            advice = (
                f"service {twin.spec.name} writes to {_name(overlap.mount)} on node {overlap.node.hostname}, "
                f"and {RENAME_ADVICE}"
            )
            is_new = not any(self._users_of(overlap))
            if overlap.is_shared or (self._is_allowed_on(overlap.node) and (is_new or self._task.node_id)):
                return Blocked(advice)
            avoid.add(overlap.node.meta.id)
        return Fresh(frozenset(avoid), advice)

    def _twin_overlaps(self) -> Iterator[tuple[types.Service, _Overlap]]:
        own = self._seeker.service
        for other in self._transaction.scan(types.Service):
            is_candidate = other.spec.mounts and other.meta.id != own.meta.id and not is_job(other.spec)
            if is_candidate and are_twins(own, other):
                for task, node in self._with_nodes(self._occupants(other)):
                    written = locations_on(task, node)
                    # Unrelated programs often have one mount in common, such as a directory for backups.
                    is_alike = written.keys() == locations_on(self._task, node).keys()
                    if is_alike or repository_of(other.spec) == repository_of(own.spec):
                        overlaps = filterfalse(self._is_recorded, self._new_overlaps(node, written))
                        yield from ((other, overlap) for overlap in overlaps)

    def _occupants(self, service: types.Service) -> Iterator[types.Task]:
        """Yield a service's tasks that may run, and the last task of each slot that is about to restart."""
        yield from self._seeker.copies.placed_of(service.meta.id)
        for task in self._tasks_of(service.meta.id):
            if is_on_node(task):
                yield task
            elif is_wanted(task) and (is_ended(task) or not was_assigned(task)):
                yield from list(filter(was_assigned, self._placement.in_slot(task)))[-1:]

    # The task's storage

    def _new_overlaps(self, node: types.Node, locations: Iterable[str]) -> Iterator[_Overlap]:
        """Leave out what the service has used before. Services that share storage already keep doing so."""
        return filterfalse(self._has_used, self._overlaps(node, locations))

    def _has_used(self, overlap: _Overlap) -> bool:
        return any(
            overlap.is_shared or task.node_id == overlap.node.meta.id for task in self._users_of(overlap)
        )

    def _users_of(self, overlap: _Overlap) -> Iterator[types.Task]:
        """Yield the service's tasks that have had this mount, on any node."""
        assigned = filter(was_assigned, self._tasks_of(self._task.service_id))
        return (task for task in assigned if overlap.location in locations_on(task, overlap.node))

    def _is_recorded(self, overlap: _Overlap) -> bool:
        """Report whether the service is among the mount's last writers, as after a `stack rm`."""
        records = self._reports.mounts.on(overlap.location, overlap.node.meta.id)
        return any(user.service == self._seeker.spec.name for record in records for user in record.users)

    def _guarded_on(self, node: types.Node) -> dict[str, types.Mount]:
        """Return the task's writable mounts by location, except the plain volumes that `search` guards."""
        return {
            location: mount
            for location, mount in locations_on(self._task, node).items()
            if not _is_plain_volume(mount) or mount.source not in self._seeker.written
        }

    def _overlaps(self, node: types.Node, locations: Iterable[str]) -> Iterator[_Overlap]:
        guarded = self._guarded_on(node)
        for location in sorted(guarded.keys() & locations):
            records = self._reports.mounts.on(location, node.meta.id)
            storage = records[0].storage if records else types.STORAGE_UNSPECIFIED
            if storage != types.STORAGE_TRANSIENT:
                mount = guarded[location]
                yield _Overlap(node, location, mount, _is_shared(storage, mount, node))

    @cached_property
    def _workers(self) -> list[types.Node]:
        nodes = self._transaction.scan(types.Node)
        return [node for node in nodes if node.role == types.ROLE_WORKER and not has_left(node)]

    def _tasks_of(self, service_id: str) -> Iterable[types.Task]:
        return self._placement.tasks_of(service_id).values()

    def _with_nodes(self, tasks: Iterable[types.Task]) -> Iterator[tuple[types.Task, types.Node]]:
        for task in tasks:
            if task.spec.mounts and (node := self._transaction.peek(types.Node, task.node_id)) is not None:
                yield task, node


def _is_shared(storage: Storage, mount: types.Mount, node: types.Node) -> bool:
    """Report whether other nodes may reach a mount's data, even before its worker has examined it."""
    if storage != types.STORAGE_UNSPECIFIED:
        return may_be_shared(storage)
    # A worker before 0.8.0 will never say, so its directories count as its own.
    return declared_backing(mount).kind is not Kind.DIRECTORY or supported_version(node) >= V0_8


def _is_plain_volume(mount: types.Mount) -> bool:
    return is_local_volume(mount) and not mount.volume_options


def _name(mount: types.Mount) -> str:
    return mount.source if mount.type == types.MOUNT_TYPE_BIND else f"volume {mount.source}"


def _await_stop(what: str, node: types.Node) -> Blocked:
    reason = f"it waits until {what} has stopped on node {node.hostname}"
    if is_lost(node):
        reason += (
            f". Bring that node back. Only if its host is off for good, run `swarmnet node rm --force "
            f"{node.meta.id}`"
        )
    return Blocked(reason)
