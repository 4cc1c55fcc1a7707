"""The control loop that requests addresses for services and tasks from the network's allocator."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import chain, islice
from typing import cast

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.restarts import RESTART_DELAY_MESSAGE
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.loops.loop import SERVICES_AT_ONCE, Batch
from swarmnet.manager.loops.workqueue import WorkQueue
from swarmnet.manager.network.allocator import AddressAllocator
from swarmnet.manager.orchestrator.tasks import is_attachment, is_ended, is_wanted, waiting_message

KINDS = (types.Task, types.Network, types.Service, types.NetworkEndpoint)


class Allocator:
    """Gives services their virtual addresses, and moves new tasks on to PENDING, each with an address on
    every network of its service. Its queue has services; "" stands for all tasks that are of none."""

    def __init__(self) -> None:
        self._queue = WorkQueue(*KINDS, concerned=self._concerned, everything=_all_services)
        self._short: dict[str, dict[str, None]] = defaultdict(dict)
        """Ids of the services that had no address on a network when they were looked at last, by network."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        if self._queue.begin(transaction, now):
            self._short.clear()
        work = _Pass(transaction, self._short)
        for service_id in islice(self._queue, SERVICES_AT_ONCE):
            if not work.look_at(service_id):
                self._queue.settle(service_id)
            if work.batch.full:
                break
        return self._queue.rest()

    def _concerned(self, change: Event, _: Transaction) -> Iterable[str]:
        """The service itself if it may need an address, and services that wait for an address that it gives
        back."""
        if isinstance(new := change.new, types.Service):
            yield new.meta.id
        elif isinstance(new, types.Task) and new.state == types.TASK_STATE_NEW:
            yield new.service_id
        for network_id in _changed_networks(change):
            yield from self._short.pop(network_id, ())


def _all_services(transaction: Transaction) -> Iterable[str]:
    ids = transaction.ids(types.Service)
    return chain(ids, transaction.get_index(Placement).services_unplaced())


def _changed_networks(change: Event) -> Iterable[str]:
    """Ids of the networks on which there may be room now."""
    old, new = change.old, change.new
    if isinstance(old, types.Task):
        freed = new is None or is_ended(cast("types.Task", new)) > is_ended(old)
        return [each.network_id for each in old.attachments] if freed else []
    if isinstance(old, types.NetworkEndpoint):
        return [old.interface.network_id] if new is None else []
    if isinstance(old, types.Service):
        return [each.network_id for each in old.virtual_addresses]
    return [new.meta.id] if isinstance(new, types.Network) else []


class _Pass:
    """Gives out addresses in one pass. `short` is told which services found a network full."""

    def __init__(self, transaction: Transaction, short: Mapping[str, dict[str, None]]) -> None:
        self.batch = Batch()
        self._transaction = transaction
        self._short = short
        self._addresses = AddressAllocator(transaction)

    def look_at(self, service_id: str) -> bool:
        """Give the service and its tasks what they lack. Returns whether anything was changed."""
        service = self._transaction.peek(types.Service, service_id)
        changed = service is not None and self._allocate_service(service)
        problems: dict[int, str] = {}
        """Why tasks cannot have their addresses, by version of the spec: its tasks all have the same
        networks."""
        for task in self._transaction.get_index(Placement).unplaced_of(service_id).values():
            if self.batch.full:
                return True
            if task.state == types.TASK_STATE_NEW and is_wanted(task):
                changed |= self._allocate_task(task, {} if is_attachment(task) else problems)
        return changed

    def _allocate_service(self, service: types.Service) -> bool:
        """Give the service an address on each network on which it is to be balanced. It keeps those that it
        has; where none is left, its tasks say so."""
        on = {each for each in _balanced_on(service) if not self._is_mesh(each)}
        if {each.network_id for each in service.virtual_addresses} == on:
            return False
        kept = {each.network_id: each for each in service.virtual_addresses}
        changed = self._transaction.edit(service)
        del changed.virtual_addresses[:]
        for network_id in filter(on.__contains__, service.spec.networks):
            if network_id in kept:
                changed.virtual_addresses.append(kept[network_id])
            elif (taken := self._take(network_id, service.meta.id)) is not None:
                changed.virtual_addresses.add(
                    network_id=network_id, address=taken.address, address_v6=taken.address_v6
                )
        return self._put(changed, service)

    def _allocate_task(self, task: types.Task, problems: dict[int, str]) -> bool:
        """Give the task all its addresses, or a message why it cannot have them."""
        problem = problems.get(task.spec_version, "")
        if problem and problem == task.message:
            return False
        changed = self._transaction.edit(task)
        del changed.attachments[:]
        for network_id in task.spec.networks:
            problem = problem or self._attach(changed, network_id)
        if problem:
            problems[task.spec_version] = problem
            changed.CopyFrom(task)
        else:
            changed.state = types.TASK_STATE_PENDING
        changed.message = problem or _why_waiting(changed)
        return self._put(changed, task)

    def _attach(self, task: types.Task, network_id: str) -> str:
        """Add an attachment to the task; else say why there can be none."""
        if (taken := self._take(network_id, task.service_id)) is None:
            return self._addresses.explain_failure(network_id)
        task.attachments.append(taken)
        return ""

    def _take(self, network_id: str, service_id: str) -> types.Attachment | None:
        """Allocate an address, or record that the service waits for one and return None."""
        if (taken := self._addresses.allocate(network_id)) is None:
            self._short[network_id][service_id] = None
        return taken

    def _is_mesh(self, network_id: str) -> bool:
        network = self._transaction.peek(types.Network, network_id)
        return network is not None and network.ingress

    def _put(self, changed: types.Service | types.Task, before: types.Service | types.Task) -> bool:
        if changed == before:
            return False
        self._transaction.put(changed)
        self.batch.add(changed)
        return True


def _why_waiting(task: types.Task) -> str:
    """What a task waits for that has its addresses, besides a node; empty for nothing."""
    if task.after:
        return waiting_message(task.after)
    return RESTART_DELAY_MESSAGE if task.HasField("not_before") else ""


def _balanced_on(service: types.Service) -> set[str]:
    """Ids of the networks on which the service is to have a virtual address."""
    balanced = service.spec.endpoint.mode == types.ENDPOINT_MODE_VIP
    return set(service.spec.networks) if balanced else set()
