"""One record for the data behind each writable mount on each node, from the reports and the tasks."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.nodes import has_left, is_rejoined_as
from swarmnet.core.orchestrator.slots.volumes import names
from swarmnet.core.orchestrator.slots.volumes.homes import Home, Homes
from swarmnet.core.orchestrator.slots.volumes.names import SlotName
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful
from swarmnet.core.orchestrator.storage import may_be_shared
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.core.store.state import Transaction


class State(Enum):
    """What a task would find in a copy."""

    USABLE = auto()
    GONE = auto()
    """Its data has vanished. The node's other executor may still have a volume of that name."""
    REFILLED = auto()
    """It was gone, and has only newer files, maybe not all yet."""
    UNMOUNTABLE = auto()
    """It belongs to an executor that would not run the task."""


class Writer(NamedTuple):
    """A slot that writes to a copy, or will when it next starts. Jobs do not count."""

    service: types.Service
    is_stateful: bool
    is_active: bool
    """False while the slot is scaled away."""
    is_certain: bool


@dataclass(slots=True)
class Copy:
    """A node's own volume, by its name, or another mount's data, by its location."""

    name: str
    node: types.Node
    records: Sequence[types.VolumeCopy] = ()
    left_by: set[SlotName] = field(default_factory=set)
    missing: Sequence[types.VolumeCopy] = ()
    """The records that it had before it vanished."""
    writers: dict[SlotName, Writer] = field(default_factory=dict)
    removed_writers: list[bool] = field(default_factory=list)
    """For each removed service's task that may still write, whether more than its worker's word says so."""
    former_node_ids: set[str] = field(default_factory=set)
    """The ids that its host had before it left the swarm and joined again."""
    is_out_of_reach: bool = False
    """True in a Docker engine that runs none of the node's tasks."""

    def state_for(self, spec: types.ServiceSpec) -> State:
        if self.missing and not self.recorded:
            return State.GONE
        if not self.is_mountable_by(spec):
            return State.UNMOUNTABLE
        return State.REFILLED if any(record.refilled for record in self.records) else State.USABLE

    @property
    def recorded(self) -> dict[SlotName, bool]:
        """The slots that last wrote to it according to its worker, with whether each was stateful."""
        return {SlotName(e.service, e.slot): e.stateful for record in self.records for e in record.users}

    @property
    def users(self) -> dict[SlotName, bool]:
        """The slots whose newest data it has, also of removed services, with whether each is stateful."""
        stayed = {slot: stateful for slot, stateful in self.recorded.items() if slot not in self.left_by}
        moved = {each.service for each in self.left_by}
        return stayed | {
            slot: each.is_stateful
            for slot, each in self.writers.items()
            if each.is_active or each.is_stateful or slot.service not in moved
        }

    @property
    def may_be_shared(self) -> bool:
        """True if other nodes may reach a location's data, as any may until its worker has examined it."""
        is_own = any(record.storage and not may_be_shared(record.storage) for record in self.records)
        return self.name.startswith(names.LOCATION) and not is_own

    @property
    def is_left_behind(self) -> bool:
        return bool(self.left_by) and not self.users

    @property
    def is_foreign(self) -> bool:
        """True if another program created it, and no slot has written to it or is about to."""
        return bool(self.records) and all(record.foreign for record in self.records) and not self.writers

    @property
    def active_writers(self) -> dict[SlotName, Writer]:
        return {slot: writer for slot, writer in self.writers.items() if writer.is_active}

    def has_stateful_user(self, *, other_than: SlotName) -> bool:
        return any(is_stateful and user != other_than for user, is_stateful in self.users.items())

    def is_mountable_by(self, spec: types.ServiceSpec) -> bool:
        """Report whether a task would run on the executor that has the data."""
        own = [each for each in self.records if any(u.service == spec.name for u in each.users)]
        stateful = [each for each in self.records if any(u.stateful for u in each.users)]
        records = stateful or own or self.records
        is_seen = any(each.bound or each.docker == self._runs_container(spec) for each in records)
        return not self.is_out_of_reach and (is_seen or not records)

    def container_beside(self, spec: types.ServiceSpec) -> str:
        """Return a container that is no task, and that writes to the volume which a task would get."""
        return next((e.container for e in self.records if e.container and self._runs_container(spec)), "")

    def _runs_container(self, spec: types.ServiceSpec) -> bool:
        offered = self.node.capabilities
        has_engine = "docker" in offered.executors or any(each.docker for each in self.records)
        return has_engine and not self.is_out_of_reach and spec.image not in offered.images


class Copies:
    """The copies as one transaction sees them, including the tasks that it has placed."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction, self._homes = transaction, transaction.get_index(Homes)
        self._copies: dict[str, dict[str, Copy]] = {}
        self._placed: dict[str, list[types.Task]] = {}

    @cached_property
    def workers(self) -> list[types.Node]:
        """The nodes that may have data."""
        return [node for node in self._transaction.scan(types.Node) if not has_left(node)]

    def named(self, name: str) -> Mapping[str, Copy]:
        """Return the copies of a volume's name or a location, by node id."""
        if name not in self._copies:
            self._copies[name] = {}
            (self._read_location if name.startswith(names.LOCATION) else self._read_volume)(name)
        for task in self._placed.pop(name, ()):
            self._add(name, task.node_id, task)
        return self._copies[name]

    def of_source(self, source: str, task: types.Task) -> list[Copy]:
        """Return the copies that a task could find for one of its volumes."""
        if not names.depends_on_node(source):
            return list(self.named(names.name_on(source, task, types.Node())).values())
        nodes = self._transaction.scan(types.Node)
        return list(filter(None, (self.named(names.name_on(source, task, e)).get(e.meta.id) for e in nodes)))

    def of(self, task: types.Task) -> list[Copy]:
        """Return the copies of all local volumes of a task."""
        return [each for source in local_volumes(task.spec) for each in self.of_source(source, task)]

    def on(self, task: types.Task, node: types.Node, *, written: bool = False) -> Iterator[Copy]:
        """Yield the existing volumes that a task would mount on a node, or only those that it would write."""
        for name, writes in names.volumes_on(task, node).items():
            if (writes or not written) and (copy := self.named(name).get(node.meta.id)) is not None:
                yield copy

    def add_placed(self, task: types.Task, node: types.Node) -> None:
        for name in *names.volumes_on(task, node), *names.locations_on(task, node):
            self._placed.setdefault(name, []).append(task)

    def _read_volume(self, name: str) -> None:
        copies = self._copies[name]
        for node_id in self._homes.reports.copies.of(name):
            self._copy(name, node_id)
        for task in self._tasks(self._homes.mounting.of(name)):
            self._add(name, task.node_id, task)
        for service, slot, home in self._homes.residents(name):
            self._add(name, home.node_id, names.slot_task(service, slot), home)
        for old in [each for each in copies.values() if has_left(each.node)]:
            if (new := next((each for each in copies.values() if _is_same(old, each)), None)) is not None:
                new.writers = old.writers | new.writers
                new.left_by |= old.left_by
                new.former_node_ids |= {old.node.meta.id, *old.former_node_ids}
                del copies[old.node.meta.id]

    def _read_location(self, location: str) -> None:
        for node_id in self._homes.reports.mounts.of(location):
            self._copy(location, node_id)
        for task in self._tasks(self._homes.writing.of(location)):
            if is_on_node(task) or self._is_restarting(task):
                self._add(location, task.node_id, task)
            if is_on_node(task):
                self._add_if_removed(location, task.node_id, task.service_id, is_confirmed=True)
        for node in self.workers:
            for running in (e for e in self.unlisted(node) if location[1:] in e.locations):
                is_confirmed = any(each.task_id == running.task_id for each in node.recovered_running)
                self._add_if_removed(location, node.meta.id, running.service_id, is_confirmed=is_confirmed)

    def unlisted(self, node: types.Node) -> Iterator[types.RunningSlot]:
        """Yield what a worker says that it runs, unless a stored task shows when that has stopped."""
        for running in node.capabilities.volumes.running:
            stored = self._transaction.peek(types.Task, running.task_id)
            if stored is None or not was_assigned(stored) or stored.state == types.TASK_STATE_ORPHANED:
                yield running

    def _is_restarting(self, ended: types.Task) -> bool:
        in_slot = self._transaction.get_index(Placement).in_slot(ended)
        return any(map(is_wanted, in_slot)) and ended is next(filter(was_assigned, reversed(in_slot)), None)

    def _add_if_removed(self, location: str, node_id: str, service_id: str, *, is_confirmed: bool) -> None:
        if not self._transaction.peek(types.Service, service_id) and (copy := self._copy(location, node_id)):
            copy.removed_writers.append(is_confirmed)

    def _tasks(self, ids: Iterable[str]) -> Iterator[types.Task]:
        return filter(None, (self._transaction.peek(types.Task, id_) for id_ in ids))

    def _copy(self, name: str, node_id: str) -> Copy | None:
        copies, reports = self._copies[name], self._homes.reports
        node = None if node_id in copies else self._transaction.peek(types.Node, node_id)
        if node is not None and name.startswith(names.LOCATION):
            copies[node_id] = Copy(name, node, reports.mounts.on(name, node_id))
        elif node is not None and reports.holds_slots(name, node_id):
            records, missing = reports.copies.on(name, node_id), reports.missing.on(name, node_id)
            copies[node_id] = Copy(name, node, records, self._homes.left_by(name, node_id), missing)
        return copies.get(node_id)

    def _add(self, name: str, node_id: str, task: types.Task, home: Home | None = None) -> None:
        """Add a task's use of a copy, or with `home` its slot's."""
        copy, service = self._copy(name, node_id), self._transaction.peek(types.Service, task.service_id)
        writes = copy and (name.startswith(names.LOCATION) or names.volumes_on(task, copy.node).get(name))
        if copy and writes and service and not is_job(task.spec):
            slot = SlotName(service.spec.name, task.slot)
            is_active = home is None or task.slot <= service.spec.replicas or slot in copy.writers
            # A single replica's former siblings are not stateful.
            stateful = service.spec.stateful or (task.slot == 1 and is_stateful(self._transaction, service))
            is_certain = home is None or self._homes.is_certain(home, slot.service)
            copy.writers[slot] = Writer(service, stateful, is_active, is_certain)


def _is_same(old: Copy, new: Copy) -> bool:
    """Report whether a new node has the copy of a node that has left. Unrelated hosts can share a name."""
    is_alike = old.recorded.keys() <= new.recorded.keys() and new.left_by <= old.left_by
    return is_rejoined_as(old.node, new.node) and bool(new.records) and is_alike
