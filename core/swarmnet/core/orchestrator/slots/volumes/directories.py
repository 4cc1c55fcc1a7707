"""The index of the host whose directories each service's first slot last wrote to."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes.names import mount_on, slot_task
from swarmnet.core.orchestrator.slots.volumes.reports import Reports
from swarmnet.core.orchestrator.storage import holds_slot, location_of, may_be_shared, writable_mounts
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_wanted


@dataclass(slots=True)
class DirectoryHome:
    """The node on which a slot last ran, with the sources of its writable bind mounts."""

    node_id: str = ""
    sources: tuple[str, ...] = ()
    task_id: str = ""
    left: set[str] = field(default_factory=set)
    """The nodes that an operator has moved the slot away from, so that their files are out of date."""
    empty: set[str] = field(default_factory=set)
    """The nodes that have rejected the slot since it last ran, because they lack its files."""


class Directory(NamedTuple):
    """A host's own directory that a slot wrote to. `source` is as in the spec."""

    source: str
    node_id: str
    has_files: bool


class Directories:
    """The homes by service id. Unlike a volume's, one moves only once a task has started on the new node."""

    def __init__(self, reports: Reports, nodes: Mapping[str, types.Node]) -> None:
        self._reports, self._nodes = reports, nodes
        self._homes: dict[str, DirectoryHome] = {}

    def home(self, task: types.Task) -> DirectoryHome:
        return (task.slot == 1 and self._homes.get(task.service_id)) or DirectoryHome()

    def own(self, task: types.Task) -> list[Directory]:
        """Return a slot's directories: those at its home, or else those of a removed service of its name."""
        home, found = self.home(task), list[Directory]()
        for mount in _binds(task):
            for node_id in [home.node_id] if mount.source in home.sources else self._recorded(mount, task):
                record = self._record(mount, task, node_id)
                if holds_slot(record.storage) and record.content != types.CONTENT_SINGLE_FILE:
                    found.append(Directory(mount.source, node_id, record.content == types.CONTENT_FILES))
        return found

    def may_write_data(self, task: types.Task) -> bool:
        """Report whether a writable mount may be shared. Until it is examined, any of them may."""
        records = (self._record(e, task, self.home(task).node_id) for e in writable_mounts(task.spec))
        return any(may_be_shared(record.storage) or not record.storage for record in records)

    def _record(self, mount: types.Mount, task: types.Task, node_id: str) -> types.VolumeCopy:
        node = self._nodes.get(node_id, types.Node())
        records = self._reports.mounts.on(location_of(mount_on(mount, task, node)), node_id)
        return records[0] if records else types.VolumeCopy()

    def _recorded(self, mount: types.Mount, task: types.Task) -> Iterator[str]:
        for node_id, records in self._reports.mounts.of(location_of(mount)).items():
            if any((user.service, user.slot) == (task.spec.name, task.slot) for user in records[0].users):
                yield node_id

    def follow_task(self, old: types.Task | None, new: types.Task) -> None:
        if new.slot != 1 or not (sources := tuple(mount.source for mount in _binds(new))):
            return
        home = self._homes.setdefault(new.service_id, DirectoryHome())
        if _has_started(new) and (old is None or (is_wanted(new) and not _has_started(old))):
            left = home.left | {home.node_id} if new.chosen_node_id else home.left
            self._homes[new.service_id] = DirectoryHome(
                new.node_id, sources, new.meta.id, left - {"", new.node_id}
            )
        elif new.state == types.TASK_STATE_REJECTED and reason_of(new) == types.TASK_REASON_VOLUME:
            home.empty.update([new.node_id] if is_wanted(new) or old is None else [])

    def follow_service(self, old: types.Service, new: types.Service | None) -> None:
        if new is None:
            self._homes.pop(old.meta.id, None)
        elif (home := self._homes.get(old.meta.id)) and old.spec != new.spec:
            home.empty.clear()  # the operator may have copied the files meanwhile

    def remove_node(self, node_id: str, services: Mapping[str, types.Service]) -> None:
        """Keep only the directories with files, before the report that tells them apart is lost."""
        for service_id, home in self._homes.items():
            home.left.discard(node_id)
            if home.node_id == node_id:
                own = self.own(slot_task(services[service_id], 1))
                home.sources = tuple(e.source for e in own if e.has_files and e.node_id == node_id)

    def freeze(self) -> Iterator[store.SlotHome]:
        for service_id, home in self._homes.items():
            saved = store.SlotHome(service_id=service_id, node_id=home.node_id, task_id=home.task_id)
            saved.volumes.extend(home.sources)
            saved.left_node_ids.extend(sorted(home.left))
            yield saved

    def restore(self, saved: Iterable[store.SlotHome]) -> None:
        """Correct what the stored tasks imply. A snapshot of 0.8.0 has nothing else."""
        for each in saved:
            empty = self._homes.get(each.service_id, DirectoryHome()).empty
            home = DirectoryHome(
                each.node_id, tuple(each.volumes), each.task_id, set(each.left_node_ids), empty
            )
            self._homes[each.service_id] = home


def _binds(task: types.Task) -> list[types.Mount]:
    return [mount for mount in writable_mounts(task.spec) if mount.type == types.MOUNT_TYPE_BIND]


def _has_started(task: types.Task) -> bool:
    has_exited = (
        task.state in (types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED) and not task.host_restarted
    )
    return task.HasField("started_at") or has_exited or reason_of(task) == types.TASK_REASON_STARTING
