"""The copies of each volume, as the workers' records and the slots' homes together describe them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.slots.nodes import has_left, is_rejoined_as
from swarmnet.core.orchestrator.slots.volumes.homes import Homes, SlotName
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_node, name_on, slot_task, volumes_on
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful
from swarmnet.core.store.state import Transaction


class Writer(NamedTuple):
    """A slot that writes to a copy, or will when it next starts. Jobs do not count."""

    service: types.Service
    is_stateful: bool
    is_active: bool = True
    """False while the slot is scaled away."""
    is_certain: bool = True


@dataclass(slots=True)
class Copy:
    """A volume that is one node's own. It has no record until its worker reports it."""

    name: str
    node: types.Node
    records: Sequence[types.VolumeCopy]
    left_by: set[SlotName]
    missing: Sequence[types.VolumeCopy]
    """The records that it had before it vanished."""
    writers: dict[SlotName, Writer] = field(default_factory=dict)
    former_node_ids: set[str] = field(default_factory=set)
    """The ids that its host had before it left the swarm and joined again."""
    is_out_of_reach: bool = False
    """True in a Docker engine that runs none of the node's tasks."""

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
    def is_left_behind(self) -> bool:
        return bool(self.left_by) and not self.users

    @property
    def is_gone(self) -> bool:
        """True if its data has vanished. The node's other executor may still have a volume of that name."""
        return bool(self.missing) and not self.recorded

    @property
    def is_foreign(self) -> bool:
        """True if another program created it, and no slot has written to it or is about to."""
        return bool(self.records) and all(record.foreign for record in self.records) and not self.writers

    @property
    def is_refilled(self) -> bool:
        return any(record.refilled for record in self.records)

    @property
    def is_active(self) -> bool:
        return any(writer.is_active for writer in self.writers.values())

    @property
    def is_certain(self) -> bool:
        return all(writer.is_certain for writer in self.writers.values())

    @property
    def first_slot(self) -> int:
        return min(user.slot for user in self.users or self.writers)

    def has_stateful_user(self, *, other_than: SlotName) -> bool:
        return any(is_stateful and user != other_than for user, is_stateful in self.users.items())

    def ran_at_recovery(self, slot: SlotName) -> bool:
        return slot in self.recorded and self.name in self.node.recovered_in_use

    def is_visible_to(self, spec: types.ServiceSpec) -> bool:
        """Report whether a task would run on the executor that has the data."""
        own = [each for each in self.records if any(u.service == spec.name for u in each.users)]
        stateful = [each for each in self.records if any(u.stateful for u in each.users)]
        records = stateful or own or self.records
        is_seen = any(each.bound or each.docker == self._runs_container(spec) for each in records)
        return not self.is_out_of_reach and (is_seen or not records)

    def container_beside(self, spec: types.ServiceSpec) -> str:
        """Return a container that is no task, and that writes to the volume which a task would get."""
        containers = (record.container for record in self.records if self._runs_container(spec))
        return next(filter(None, containers), "")

    def _runs_container(self, spec: types.ServiceSpec) -> bool:
        offered = self.node.capabilities
        has_engine = "docker" in offered.executors or any(each.docker for each in self.records)
        return has_engine and not self.is_out_of_reach and spec.image not in offered.images


class Copies:
    """The copies as one transaction sees them, including the tasks that it has placed."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._homes = transaction.get_index(Homes)
        self._copies: dict[str, dict[str, Copy]] = {}
        self._placed: dict[str, list[types.Task]] = {}
        self._placed_of: dict[str, list[types.Task]] = {}

    def named(self, name: str) -> Mapping[str, Copy]:
        """Return the copies of a volume, by node id."""
        if name not in self._copies:
            self._read(name)
        for task in self._placed.pop(name, ()):
            self._add(name, task.node_id, task)
        return self._copies[name]

    def of_source(self, source: str, task: types.Task) -> list[Copy]:
        """Return the copies that a task could find for one of its mounts."""
        if not depends_on_node(source):
            return list(self.named(name_on(source, task, types.Node())).values())
        nodes = self._transaction.scan(types.Node)
        return list(filter(None, (self.named(name_on(source, task, e)).get(e.meta.id) for e in nodes)))

    def out_of_reach(self, source: str, task: types.Task, node_ids: Iterable[str] | None) -> Iterator[Copy]:
        """Yield the copies for a mount in engines that run no tasks: on these nodes, or with None on any."""
        reported = self._homes.reports.out_of_reach
        if node_ids is None:
            anywhere = reported.of(name_on(source, task, types.Node()))
            node_ids = self._transaction.ids(types.Node) if depends_on_node(source) else anywhere
        for node in filter(None, (self._transaction.peek(types.Node, id_) for id_ in node_ids)):
            name = name_on(source, task, node)
            if (records := reported.on(name, node.meta.id)) and not has_left(node):
                yield Copy(name, node, records, set(), (), is_out_of_reach=True)

    def foreign(self, name: str) -> list[Copy]:
        copies = filter(None, map(self.named(name).get, self._homes.reports.foreign.of(name)))
        return [copy for copy in copies if copy.is_foreign]

    def of(self, task: types.Task) -> list[Copy]:
        """Return the copies of all local volumes of a task."""
        return [each for source in local_volumes(task.spec) for each in self.of_source(source, task)]

    def on(self, task: types.Task, node: types.Node, *, written: bool = False) -> Iterator[Copy]:
        """Yield the existing copies that a task would mount on a node, or only those that it would write."""
        for name, writes in volumes_on(task, node).items():
            if (writes or not written) and (copy := self.named(name).get(node.meta.id)) is not None:
                yield copy

    def add_placed(self, task: types.Task, node: types.Node) -> None:
        self._placed_of.setdefault(task.service_id, []).append(task)
        for name in volumes_on(task, node):
            self._placed.setdefault(name, []).append(task)

    def placed_of(self, service_id: str) -> Sequence[types.Task]:
        """Return a service's tasks with mounts that got their node in this transaction."""
        return self._placed_of.get(service_id, ())

    def _read(self, name: str) -> None:
        self._copies[name] = copies = dict[str, Copy]()
        for node_id in self._homes.reports.copies.of(name):
            self._copy(name, node_id)
        for task in filter(None, (self._transaction.peek(types.Task, e) for e in self._homes.mounting(name))):
            self._add(name, task.node_id, task)
        for service, slot, home in self._homes.residents(name):
            is_active = slot <= service.spec.replicas
            writer = Writer(
                service, self._is_stateful(service, slot), is_active, self._homes.is_certain(home)
            )
            self._add(name, home.node_id, slot_task(service, slot), writer)
        for old in [each for each in copies.values() if has_left(each.node)]:
            if (new := next((each for each in copies.values() if _is_same(old, each)), None)) is not None:
                new.writers = old.writers | new.writers
                new.left_by |= old.left_by
                new.former_node_ids |= {old.node.meta.id, *old.former_node_ids}
                del copies[old.node.meta.id]

    def _is_stateful(self, service: types.Service, slot: int) -> bool:
        """Report whether a slot is stateful. A single replica's former siblings are not."""
        return service.spec.stateful or (slot == 1 and is_stateful(self._transaction, service))

    def _copy(self, name: str, node_id: str) -> Copy | None:
        copies, reports = self._copies[name], self._homes.reports
        node = None if node_id in copies else self._transaction.peek(types.Node, node_id)
        if node is not None and reports.holds_slots(name, node_id):
            records, missing = reports.copies.on(name, node_id), reports.missing.on(name, node_id)
            copies[node_id] = Copy(name, node, records, self._homes.left_by(name, node_id), missing)
        return copies.get(node_id)

    def _add(self, name: str, node_id: str, task: types.Task, writer: Writer | None = None) -> None:
        """Add a task's use of a copy, or with `writer` a home's."""
        copy, service = self._copy(name, node_id), self._transaction.peek(types.Service, task.service_id)
        if copy and service and not is_job(task.spec) and volumes_on(task, copy.node).get(name):
            slot = SlotName(service.spec.name, task.slot)
            writer = writer or Writer(service, self._is_stateful(service, task.slot))
            copy.writers[slot] = writer._replace(is_active=True) if slot in copy.writers else writer


def _is_same(old: Copy, new: Copy) -> bool:
    """Report whether a new node has the copy of a node that has left. Unrelated hosts can share a name."""
    is_alike = old.recorded.keys() <= new.recorded.keys() and new.left_by <= old.left_by
    return is_rejoined_as(old.node, new.node) and bool(new.records) and is_alike
