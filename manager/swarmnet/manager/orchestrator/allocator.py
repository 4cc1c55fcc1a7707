"""The control loop that requests addresses for services and tasks from the network's allocator."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import chain, islice
from typing import cast

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import wording
from swarmnet.core.network.addressing.addresses import TakenAddresses
from swarmnet.core.orchestrator.fixed_addresses import reserved_by, uses_address
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_reasons import set_task_message
from swarmnet.core.orchestrator.tasks import is_attachment, is_ended, is_wanted, waiting_message
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.loops.loop import SERVICES_AT_ONCE, Batch
from swarmnet.manager.loops.workqueue import WorkQueue
from swarmnet.manager.network.allocator import AddressAllocator, interface_at
from swarmnet.manager.orchestrator import leases

KINDS = (types.Task, types.Network, types.Service, types.NetworkEndpoint)


class Allocator:
    """The control loop that gives services their virtual IPs and new tasks an address on each network.

    A task that has all its addresses moves to PENDING. The queue holds service ids; "" stands for
    attachments.
    """

    def __init__(self) -> None:
        self._queue = WorkQueue(*KINDS, concerned=self._concerned, everything=_all_services)
        self._waiting: dict[str, dict[str, None]] = defaultdict(dict)
        """The ids of the services that are waiting for a free address, by network id."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        if self._queue.begin(transaction, now):
            self._waiting.clear()
        work = _Pass(transaction, self._waiting)
        for service_id in islice(self._queue, SERVICES_AT_ONCE):
            if not work.allocate(service_id) and not work.has_recalled:
                self._queue.settle(service_id)
            if work.batch.full:
                break
        return self._queue.rest()

    def _concerned(self, change: Event, _: Transaction) -> Iterable[str]:
        """Yield the services to requeue for a store event: its own, and those waiting for a freed address."""
        if isinstance(new := change.new, types.Service):
            yield new.meta.id
        elif isinstance(new, types.Task) and new.state == types.TASK_STATE_NEW:
            yield new.service_id
        for network_id in _changed_networks(change):
            yield from self._waiting.pop(network_id, ())


def _all_services(transaction: Transaction) -> Iterable[str]:
    ids = transaction.ids(types.Service)
    return chain(ids, transaction.get_index(Placement).services_unplaced())


def _changed_networks(change: Event) -> Iterable[str]:
    """Return the ids of the networks on which this change may have freed an address."""
    old, new = change.old, change.new
    if isinstance(old, types.Task):
        freed = new is None or is_ended(cast("types.Task", new)) > is_ended(old)
        return [each.network_id for each in old.attachments] if freed else []
    if isinstance(old, types.NetworkEndpoint):
        return [old.interface.network_id]  # a lease that is now retained can be recalled
    if isinstance(old, types.Service):
        return [each.network_id for each in old.virtual_addresses] + [id_ for id_, _ in reserved_by(old)]
    return [new.meta.id] if isinstance(new, types.Network) else []


class _Pass:
    """One pass of the IP address allocator. Services that find a network full are added to `waiting`."""

    def __init__(self, transaction: Transaction, waiting: Mapping[str, dict[str, None]]) -> None:
        self.batch = Batch()
        self.has_recalled = False
        self._full_networks: set[str] = set()
        self._transaction = transaction
        self._waiting = waiting
        self._addresses = AddressAllocator(transaction)

    def allocate(self, service_id: str) -> bool:
        """Allocate the missing addresses of a service and its tasks. Report whether anything changed."""
        service = self._transaction.peek(types.Service, service_id)
        changed = service is not None and self._allocate_service(service)
        problems: dict[int, str] = {}
        """The allocation error by spec version. Tasks of one version share their networks."""
        for task in self._transaction.get_index(Placement).unplaced_of(service_id).values():
            if self.batch.full:
                return True
            if task.state == types.TASK_STATE_NEW and is_wanted(task):
                changed |= self._allocate_task(task, {} if is_attachment(task) or task.stand_in else problems)
        return changed

    def _allocate_service(self, service: types.Service) -> bool:
        """Give the service a virtual IP on each load-balanced network, keeping the existing ones.

        A full network is skipped here, and is reported in the tasks' status messages.
        """
        wanted = {each for each in _balanced_on(service) if not self._is_mesh(each)}
        if {each.network_id for each in service.virtual_addresses} == wanted:
            return False
        kept = {each.network_id: each for each in service.virtual_addresses}
        changed = self._transaction.edit(service)
        del changed.virtual_addresses[:]
        for network_id in filter(wanted.__contains__, service.spec.networks):
            if network_id in kept:
                changed.virtual_addresses.append(kept[network_id])
            elif (taken := self._take(network_id, service.meta.id)) is not None:
                changed.virtual_addresses.add(
                    network_id=network_id, address=taken.address, address_v6=taken.address_v6
                )
        return self._put(changed, service)

    def _allocate_task(self, task: types.Task, problems: dict[int, str]) -> bool:
        """Give the task all its addresses, or none and an error message. Report whether the task changed."""
        problem = problems.get(task.spec_version, "")
        if problem and problem == task.message and not task.HasField("preparation"):
            return False
        changed = self._transaction.edit(task)
        del changed.attachments[:]
        for network_id in task.spec.networks:
            problem = problem or self._attach(changed, network_id)
        if problem:
            problems[task.spec_version] = problem
            changed.CopyFrom(task)
            if self._needs_predecessor_to_stop(task):
                changed.preparation.state = types.PREPARATION_STATE_READY
            set_task_message(changed, problem, types.TASK_REASON_ADDRESS)
        else:
            changed.state = types.TASK_STATE_PENDING
            set_task_message(changed, *_pending_message(changed))
        return self._put(changed, task)

    def _needs_predecessor_to_stop(self, task: types.Task) -> bool:
        """Report whether a successor that lacks an address can get one only after its predecessor's end."""
        if (old := self._transaction.get_index(Placement).serving_predecessor(task)) is None:
            return False
        if old.spec.addresses and task.spec.addresses:  # it may be swapping them with another service
            return True
        full = self._full_networks.intersection(task.spec.networks)
        return bool(full) and full.issubset(old.spec.networks)

    def _attach(self, task: types.Task, network_id: str) -> str:
        """Add an address on the network to the task. Return an error message, or "" on success."""
        for fixed in task.spec.addresses[:]:
            if fixed.network == network_id:
                return self._attach_fixed(task, fixed)
        if (taken := self._take(network_id, task.service_id) or self._inherit(task, network_id)) is None:
            return self._addresses.explain_failure(network_id)
        task.attachments.append(taken)
        return ""

    def _attach_fixed(self, task: types.Task, fixed: types.FixedAddress) -> str:
        """Add a fixed address once other services have left it. The scheduler orders one service's tasks."""
        transaction = self._transaction
        service, network = (
            transaction.get(types.Service, task.service_id),
            transaction.get(types.Network, fixed.network),
        )
        if service is None or network is None or (fixed.network, fixed.address) not in reserved_by(service):
            return f"its service no longer has the address {fixed.address}"
        tasks = transaction.get_index(Placement).tasks_of(task.service_id).values()
        own_users = 1 + sum(uses_address(each, fixed) for each in tasks)  # with the reservation
        if transaction.get_index(TakenAddresses).on(fixed.network).count_users(fixed.address) > own_users:
            self._waiting[fixed.network][task.service_id] = None
            return f"waits until the previous task with the address {fixed.address} has stopped"
        task.attachments.append(interface_at(network, fixed.address))
        return ""

    def _inherit(self, task: types.Task, network_id: str) -> types.Attachment | None:
        """Return the address of the task that a replacement retires, for use on a full network."""
        is_replacement = task.stand_in == types.STAND_IN_REPLACEMENT
        for other in self._transaction.get_index(Placement).in_slot(task) if is_replacement else ():
            for each in other.attachments if other.unreachable else ():
                if each.network_id == network_id:
                    return types.Attachment(
                        network_id=network_id, address=each.address, address_v6=each.address_v6, mac=each.mac
                    )
        return None

    def _take(self, network_id: str, service_id: str) -> types.Attachment | None:
        """Allocate an address, or record that the service waits for one and return None."""
        if (taken := self._addresses.allocate(network_id)) is None:
            self._waiting[network_id][service_id] = None
            self._recall_leases(network_id)
        return taken

    def _recall_leases(self, network_id: str) -> None:
        is_news = network_id not in self._full_networks
        self._full_networks.add(network_id)
        if is_news and not self.has_recalled:
            for lease in leases.recall(self._transaction, leases.on_network(self._transaction, network_id)):
                self.batch.add(lease)
                self.has_recalled = True

    def _is_mesh(self, network_id: str) -> bool:
        network = self._transaction.peek(types.Network, network_id)
        return network is not None and network.ingress

    def _put(self, changed: types.Service | types.Task, before: types.Service | types.Task) -> bool:
        if changed == before:
            return False
        self._transaction.put(changed)
        self.batch.add(changed)
        return True


def _pending_message(task: types.Task) -> tuple[str, types.TaskReason.ValueType]:
    """Return the status message of an allocated task that waits for its predecessor or its restart delay."""
    if task.after and task.preparation.state != types.PREPARATION_STATE_NEEDS_NODE:
        return waiting_message(task.after), types.TASK_REASON_PREDECESSOR
    if task.HasField("not_before"):
        return wording.TASK_RESTART_DELAY, types.TASK_REASON_RESTART_DELAY
    return "", types.TASK_REASON_UNSPECIFIED


def _balanced_on(service: types.Service) -> set[str]:
    """Return the ids of the networks on which the service needs a virtual IP."""
    balanced = service.spec.endpoint.mode == types.ENDPOINT_MODE_VIP
    return set(service.spec.networks) if balanced else set()
