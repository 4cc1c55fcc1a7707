"""The index of the node that has each slot's local volumes, and of the copies that slots have left.

A slot's home is the node of its last task, so no worker's claim can change it. The index is saved in
snapshots, because a scale to zero deletes the tasks. The workers' records outlive the service.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from copy import deepcopy
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import is_single_writer, local_mounts, local_volumes
from swarmnet.core.orchestrator.placement import is_on_node, needs_room
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.nodes import is_lost, is_rejoined_as
from swarmnet.core.orchestrator.slots.volumes.directories import Directories
from swarmnet.core.orchestrator.slots.volumes.names import (
    SlotName,
    locations_on,
    name_on,
    slot_task,
    volumes_on,
)
from swarmnet.core.orchestrator.slots.volumes.reports import Reports
from swarmnet.core.orchestrator.tasks import is_ended, is_placed, is_wanted
from swarmnet.core.store.objects import copy_of


class Home(NamedTuple):
    """A slot's node and volumes, with the task that last used them."""

    node_id: str
    volumes: tuple[str, ...]
    task_id: str
    recovered: bool = False
    """It dates from a state that the swarm was recovered from, so the slot may have moved since."""


K = TypeVar("K")
_Left: TypeAlias = dict[str, dict[str, set[SlotName]]]


def _uses_home(task: types.Task) -> bool:
    is_own = bool(task.slot) and task.stand_in != types.STAND_IN_EXTRA
    return is_own and is_placed(task) and bool(local_volumes(task.spec))


def _occupies(task: types.Task) -> bool:
    """Report whether a task holds its volumes. A global slot has no home to hold them between its tasks."""
    return is_on_node(task) or (not task.slot and is_wanted(task) and not is_job(task.spec))


class _Users(Generic[K]):
    """The ids of tasks or slots by the names that they use."""

    def __init__(self) -> None:
        self._ids: dict[str, dict[K, None]] = {}
        self.names: dict[K, Collection[str]] = {}

    def of(self, name: str) -> Collection[K]:
        return self._ids.get(name, ())

    def add(self, id_: K, names: Collection[str]) -> None:
        self.names[id_] = tuple(set(names))
        for name in names:
            self._ids.setdefault(name, {})[id_] = None

    def remove(self, id_: K) -> None:
        for name in self.names.pop(id_, ()):
            del self._ids[name][id_]
            if not self._ids[name]:
                del self._ids[name]


class Homes:
    """The slots' homes, updated while a command is applied."""

    def __init__(self) -> None:
        self.reports = Reports()
        self._nodes: dict[str, types.Node] = {}
        self._services: dict[str, types.Service] = {}
        self._service_ids: dict[str, str] = {}
        self.directories = Directories(self.reports, self._nodes, self._services, self._service_ids)
        self._homes: dict[str, dict[int, tuple[Home, ...]]] = {}
        """By service and slot: the home, then the previous one, in case the node rejects the task."""
        self._residents = _Users[tuple[str, int]]()
        """The service id and number of each slot whose current home has a volume."""
        self.mounting, self.writing = _Users[str](), _Users[str]()
        """The tasks that use a volume now, and the stored ones that were assigned a writable location."""
        self._left: _Left = {}
        """The slots that moved away from a copy, by node id and volume name."""
        self._left_before: _Left = {}
        """The same from a recovered state. It counts only while a slot is known to use another copy."""
        self._on_trial: set[str] = set()
        """The ids of the tasks of start-first updates, which move the home only once they run."""
        self._ended: dict[str, types.Task] = {}
        """The ended tasks that used local volumes and needed room on their node."""

    def of(self, task: types.Task) -> Home | None:
        """Return the home of a task's slot, if the task and the home have volumes that are a node's own."""
        home = next(iter(self._known(task)), None)
        if home is None or not local_volumes(self.own_part(task).spec):
            return None
        own = tuple(name for name in home.volumes if self.reports.holds_slots(name, home.node_id))
        return home._replace(volumes=own) if own else None

    def last_task_id(self, task: types.Task) -> str:
        """Return the id of the task that gave a slot its home, or ""."""
        return next((home.task_id for home in self._known(task)), self.directories.home(task).task_id)

    def slots_of(self, service_id: str) -> Iterable[int]:
        """Return the numbers of a service's slots that have a home."""
        return self._homes.get(service_id, ())

    def own_part(self, task: types.Task) -> types.Task:
        """Return the task without the named volumes that its slot's worker has found to be shared."""
        node = self._node(next((home.node_id for home in self._known(task)), task.node_id))
        names = ((mount, name_on(mount.source, task, node)) for mount in local_mounts(task.spec))
        shared = [mount for mount, name in names if not self.reports.holds_slots(name, node.meta.id)]
        part = copy_of(task) if shared else task
        for mount in shared:
            part.spec.mounts.remove(mount)
        return part

    def is_tied(self, task: types.Task) -> bool:
        """Report whether a task has a volume that holds its slot on a node."""
        return bool(task.spec.mounts) and bool(local_volumes(self.own_part(task).spec))

    def vacated(self) -> Iterable[types.Task]:
        """Return the last task of each home that is unused now, if the task needed room on its node."""
        return self._ended.values()

    def residents(self, name: str) -> Iterator[tuple[types.Service, int, Home]]:
        """Yield the service, number and home of each slot whose home has this volume."""
        for service_id, slot in self._residents.of(name):
            yield self._services[service_id], slot, self._homes[service_id][slot][0]

    def is_certain(self, home: Home, service: str) -> bool:
        """Report whether a slot cannot have moved on from its home without the managers' knowledge."""
        in_use = (name for name in home.volumes if name in self._node(home.node_id).recovered_in_use)
        users = (user for name in in_use for user in self._recorded(name, home.node_id))
        return not home.recovered or any(user.service == service for user in users)

    def left_by(self, name: str, node_id: str) -> set[SlotName]:
        """Return the slots that used a copy, and have continued on another."""
        if not self.reports.holds_slots(name, node_id):
            return set()
        left = set(self._left.get(node_id, {}).get(name, ()))
        if before := self._left_before.get(node_id, {}).get(name):
            homes = [(home, e.spec.name) for e, _, home in self.residents(name) if not is_job(e.spec)]
            if homes and all(each.node_id != node_id and self.is_certain(each, of) for each, of in homes):
                left |= before
        for user in self._recorded(name, node_id):
            known = self._homes.get(self._service_ids.get(user.service, ""), {}).get(user.slot, ())
            home = next((each for each in known[:1] if name in each.volumes), None)
            if home is None or home.node_id == node_id or not self.is_certain(home, user.service):
                continue
            # The home may be this host's entry from before it joined again.
            there = self._nodes.get(home.node_id)
            if there is not None and not is_lost(there) and not is_rejoined_as(there, self._node(node_id)):
                left.add(user)
        return left

    def _recorded(self, name: str, node_id: str) -> set[SlotName]:
        records = self.reports.copies.on(name, node_id)
        return {SlotName(each.service, each.slot) for record in records for each in record.users}

    def _living_on(self, name: str, node_id: str) -> set[SlotName]:
        here = ((service, slot) for service, slot, home in self.residents(name) if home.node_id == node_id)
        return {SlotName(service.spec.name, slot) for service, slot in here}

    def _known(self, task: types.Task) -> tuple[Home, ...]:
        return self._homes.get(task.service_id, {}).get(task.slot, ())

    def _node(self, node_id: str) -> types.Node:
        return self._nodes.get(node_id) or types.Node(meta=types.Meta(id=node_id))

    def replace_task(self, old: types.Task | None, new: types.Task | None) -> None:
        if new is not None and new.spec.mounts:
            if new.service_id in self._services:
                self.directories.follow_task(old, new)
                if _uses_home(new):
                    self._follow(old, new)
            if _occupies(new) and new.meta.id not in self.mounting.names:
                self.mounting.add(new.meta.id, volumes_on(new, self._node(new.node_id)))
            if was_assigned(new) and new.meta.id not in self.writing.names:
                self.writing.add(new.meta.id, locations_on(new, self._node(new.node_id)))
        if old is not None and old.meta.id in self.mounting.names and (new is None or not _occupies(new)):
            self._on_trial.discard(old.meta.id)
            self.mounting.remove(old.meta.id)
        if old is not None and new is None:
            self.writing.remove(old.meta.id)
            self._ended.pop(old.meta.id, None)
            self._on_trial.discard(old.meta.id)

    def _follow(self, old: types.Task | None, new: types.Task) -> None:
        id_, known, has_run = new.meta.id, self._known(new), new.HasField("started_at")
        is_promoted = old is not None and old.stand_in == types.STAND_IN_EXTRA and is_wanted(new)
        is_new = old is None or not is_placed(old) or is_promoted
        if new.state == types.TASK_STATE_REJECTED and not has_run:
            if self._is_last(new) and (len(known) == 1 or known[1].node_id != new.node_id):
                self._move(new, known[1:])
        elif is_new and known and known[0].task_id in self.mounting.names and not (new.stand_in or has_run):
            self._on_trial.add(id_)
        elif is_new or (has_run and id_ in self._on_trial):
            self._on_trial.discard(id_)
            volumes = tuple(volumes_on(new, self._node(new.node_id)))
            self._move(new, (Home(new.node_id, volumes, id_), *known[:1]))
        if is_ended(new) and needs_room(new.spec) and self._is_last(new):
            self._ended[id_] = new
        if old is None and is_wanted(new):  # a snapshot of format 5 has no other record of a move
            self._mark_left(new.left_behind.node_id, new.left_behind.names, SlotName(new.spec.name, new.slot))

    def _is_last(self, task: types.Task) -> bool:
        return any(each.task_id == task.meta.id for each in self._known(task)[:1])

    def _move(self, task: types.Task, homes: tuple[Home, ...]) -> None:
        """Give a slot new homes, and note which copies it leaves and which it takes."""
        user, known = SlotName(task.spec.name, task.slot), self._known(task)
        for each in known:
            self._ended.pop(each.task_id, None)
        if known and homes and known[0].node_id != homes[0].node_id:
            self._mark_left(known[0].node_id, known[0].volumes, user)
        for home in homes[:1]:
            left = self._left.get(home.node_id, {})
            for name in left.keys() & home.volumes:
                left[name] &= self._recorded(name, home.node_id) - {user}
        self._set(task.service_id, task.slot, homes)
        if homes and homes[0].node_id == task.chosen_node_id and not is_job(task.spec):
            self._mark_rejected(homes[0].volumes, user)

    def _mark_rejected(self, names: Iterable[str], user: SlotName) -> None:
        """Mark the copies that an operator did not choose for a slot, unless they are others'."""
        for name, node_id in [(each, id_) for each in names for id_ in self.reports.copies.of(each)]:
            if all(record.foreign for record in self.reports.copies.on(name, node_id)):
                continue
            recorded = self._recorded(name, node_id)
            if not self._living_on(name, node_id) and all(each.slot == user.slot for each in recorded):
                self._mark_left(node_id, [name], user, *recorded)

    def _mark_left(self, node_id: str, names: Iterable[str], *users: SlotName) -> None:
        for name in names if users and node_id in self._nodes else ():
            self._left.setdefault(node_id, {}).setdefault(name, set()).update(users)

    def _save_left(self, names: Iterable[str]) -> None:
        """Keep what `left_by` derives from the homes of these volumes, before one of those is lost."""
        for name in names:
            for node_id in self.reports.copies.of(name):
                self._mark_left(node_id, [name], *self.left_by(name, node_id))

    def _set(self, service_id: str, slot: int, homes: tuple[Home, ...]) -> None:
        self._homes.setdefault(service_id, {}).pop(slot, None)
        self._residents.remove((service_id, slot))
        if homes:
            self._homes[service_id][slot] = homes
            self._residents.add((service_id, slot), homes[0].volumes)

    def replace_service(self, old: types.Service | None, new: types.Service | None) -> None:
        if old is not None:
            self.directories.follow_service(old, new)
        if new is not None:
            self._services[new.meta.id], self._service_ids[new.spec.name] = new, new.meta.id
        elif old is not None:
            slots = self._homes.get(old.meta.id, {})
            self._save_left({name for homes in slots.values() for name in homes[0].volumes})
            for slot in list(slots):
                self._set(old.meta.id, slot, ())
            self._homes.pop(old.meta.id, None)
            self._service_ids.pop(old.spec.name, None)
            del self._services[old.meta.id]

    def replace_node(self, old: types.Node | None, new: types.Node | None) -> None:
        before, after = old or types.Node(), new or types.Node()
        id_ = after.meta.id or before.meta.id
        if is_lost(new) and not is_lost(old):
            self._save_left({each.name for each in before.capabilities.volumes.copies})
        if new is None:
            self._release_shared(id_, before.capabilities.volumes)
            self.directories.remove_node(id_)
        removed = self.reports.replace(id_, before.capabilities.volumes, after.capabilities.volumes)
        if new is None:
            for name, users in self._left.get(id_, {}).items():
                rejoined = (e for e in self.reports.copies.of(name) if is_rejoined_as(before, self._node(e)))
                for other in rejoined:
                    self._mark_left(other, [name], *users - self._living_on(name, other))
            for each in self._nodes, self._left, self._left_before:
                each.pop(id_, None)
            return
        self._nodes[id_] = new
        for name in removed if new.capabilities.HasField("volumes") else ():
            self._forget_copy(name, id_)

    def _forget_copy(self, name: str, node_id: str) -> None:
        """Release the idle slots of a removed copy. A slot that should run may only lack its disk for now."""
        for each in self._left, self._left_before:
            each.get(node_id, {}).pop(name, None)
        for service, slot, home in list(self.residents(name)):
            is_scaled_away = slot > service.spec.replicas or is_job(service.spec)
            is_idle = is_scaled_away and home.task_id not in self.mounting.names
            # Only `volume rm` gives up a stateful slot's data.
            is_protected = service.spec.stateful or is_single_writer(service.spec)
            is_missed = is_protected and self.reports.missing.on(name, node_id)
            if home.node_id == node_id and is_idle and not is_missed:
                self._release(service, slot, home, name)

    def _release_shared(self, node_id: str, report: types.VolumeReport) -> None:
        """Take shared volumes out of a node's homes, before the report that says so is lost with the node."""
        for name in {each.name for each in report.copies if not self.reports.holds_slots(each.name, node_id)}:
            for service, slot, home in list(self.residents(name)):
                if home.node_id == node_id:
                    self._release(service, slot, home, name)

    def _release(self, service: types.Service, slot: int, home: Home, name: str) -> None:
        rest = tuple(each for each in home.volumes if each != name)
        self._set(service.meta.id, slot, (home._replace(volumes=rest),) if rest else ())

    def mark_recovered(self) -> None:
        """Stop trusting which copies are current. Only for a state that is about to become a snapshot."""
        for node_id, copies in self._left.items():
            self._left_before.setdefault(node_id, {}).update(copies)
        self._left.clear()
        for home in self.directories.homes.values():
            home.recovered = True
        for service_id, slots in self._homes.items():
            for slot, homes in list(slots.items()):
                self._set(service_id, slot, tuple(each._replace(recovered=True) for each in homes))

    def freeze(self) -> Callable[[], bytes]:
        saved = store.SlotHomes(has_left=True, directories=self.directories.homes.values())
        for service_id, slots in self._homes.items():
            for slot, homes in slots.items():
                for home in homes:
                    saved.homes.add(service_id=service_id, slot=slot, **home._asdict())
        saved.left.extend(_encode(self._left))
        saved.left_before.extend(_encode(self._left_before))
        return saved.SerializeToString

    def restore(self, encoded: bytes) -> None:
        saved = store.SlotHomes.FromString(encoded)
        self._homes, self._residents = {}, _Users()
        # A snapshot of 0.8.0 has no directories, which then follow from its tasks.
        directories = (deepcopy(each) for each in saved.directories if each.service_id in self._services)
        self.directories.homes |= {each.service_id: each for each in directories}
        for each in (each for each in saved.homes if each.service_id in self._services):
            task, node = slot_task(self._services[each.service_id], each.slot), self._node(each.node_id)
            names = (name_on(source, task, node) for source in each.volumes)  # format 5 has templates
            home = Home(each.node_id, tuple(names), each.task_id, each.recovered)
            self._set(each.service_id, each.slot, (*self._known(task), home))
        if saved.has_left:
            self._left, self._left_before = _decode(saved.left), _decode(saved.left_before)


def _encode(left: _Left) -> Iterator[types.LeftVolume]:
    for node_id, copies in left.items():
        for name, users in copies.items():
            yield from (types.LeftVolume(node_id=node_id, name=name, **e._asdict()) for e in sorted(users))


def _decode(saved: Iterable[types.LeftVolume]) -> _Left:
    left: _Left = {}
    for each in saved:
        left.setdefault(each.node_id, {}).setdefault(each.name, set()).add(SlotName(each.service, each.slot))
    return left
