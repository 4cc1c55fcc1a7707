"""The index of the host whose directories each service's first slot last wrote to."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.slots.volumes.names import location_on, slot_task
from swarmnet.core.orchestrator.slots.volumes.renames import is_of_stack, is_renamed
from swarmnet.core.orchestrator.slots.volumes.reports import Reports
from swarmnet.core.orchestrator.storage import holds_slot, may_be_shared, writable_mounts
from swarmnet.core.orchestrator.task_reasons import reason_of
from swarmnet.core.orchestrator.tasks import is_wanted


class Directory(NamedTuple):
    """A host's own directory that a slot wrote to. `source` is as in the spec."""

    source: str
    node_id: str
    has_files: bool


@dataclass
class Directories:
    """The homes by service id. Unlike a volume's, one moves only once a task has started on the new node."""

    reports: Reports
    nodes: Mapping[str, types.Node]
    services: Mapping[str, types.Service]
    service_ids: Mapping[str, str]
    homes: dict[str, store.SlotHome] = field(default_factory=dict)
    """Their `volumes` are the sources of the writable bind mounts."""
    rejected: dict[str, set[str]] = field(default_factory=dict)
    """The nodes that have rejected the slot since it last ran, because they lack its files."""

    def home(self, task: types.Task) -> store.SlotHome:
        return (task.slot == 1 and self.homes.get(task.service_id)) or store.SlotHome()

    def own(self, task: types.Task) -> list[Directory]:
        """Return a slot's directories: those at its home, or else those that the workers remember."""
        home, found = self.home(task), list[Directory]()
        for mount in _binds(task):
            at_home = [home.node_id] if mount.source in home.volumes else []
            is_certain = at_home and not home.recovered
            for node_id in at_home if is_certain else self._last_used(mount, task) or at_home:
                record = self._record(mount, task, node_id)
                if holds_slot(record.storage) and record.content != types.CONTENT_SINGLE_FILE:
                    found.append(Directory(mount.source, node_id, record.content == types.CONTENT_FILES))
        return found

    def may_share_data(self, task: types.Task) -> bool:
        """Report whether a writable mount may be shared. Until it is examined, any of them may."""
        records = (self._record(e, task, self.home(task).node_id) for e in writable_mounts(task.spec))
        return any(may_be_shared(record.storage) or not record.storage for record in records)

    def _record(self, mount: types.Mount, task: types.Task, node_id: str) -> types.VolumeCopy:
        location = location_on(mount, task, self.nodes.get(node_id, types.Node()))
        return next(iter(self.reports.mounts.on(location, node_id)), types.VolumeCopy())

    def _last_used(self, mount: types.Mount, task: types.Task) -> list[str]:
        """Return the node on which a slot last wrote to a directory, also under an earlier name.

        Records of 0.8.0 have no time, so there may be several. A new service's constraints come first.
        """
        service = self.services.get(task.service_id) or types.Service(spec=task.spec)
        is_new, times = not self.home(task).node_id, dict[str, int]()
        for node_id, records in self.reports.mounts.of(location_on(mount, task, types.Node())).items():
            for user in (user for user in records[0].users if user.slot == task.slot):
                other = self.services.get(self.service_ids.get(user.service, ""))
                is_former = is_renamed(service, other) if other else is_of_stack(task.spec, user.service)
                if user.service == task.spec.name or (is_former and is_new):
                    times[node_id] = max(times.get(node_id, 0), user.task_created_at.ToNanoseconds())
        last = (node_id for node_id, time in times.items() if time == max(times.values()))
        return [each for each in last if not is_new or allowed(task.spec.constraints, self.nodes[each])]

    def follow_task(self, old: types.Task | None, new: types.Task) -> None:
        if new.slot != 1 or not (old is None or is_wanted(new)) or not (binds := _binds(new)):
            return
        if _has_started(new) and not (old and _has_started(old)):
            before, home = self.home(new), store.SlotHome(service_id=new.service_id, task_id=new.meta.id)
            left = {*before.left_node_ids, before.node_id if new.chosen_node_id else ""} - {"", new.node_id}
            home.node_id, home.volumes[:] = new.node_id, [mount.source for mount in binds]
            home.left_node_ids.extend(sorted(left))
            self.homes[new.service_id] = home
            self.rejected.pop(new.service_id, None)
        elif new.state == types.TASK_STATE_REJECTED and reason_of(new) == types.TASK_REASON_VOLUME:
            self.rejected.setdefault(new.service_id, set()).add(new.node_id)

    def follow_service(self, old: types.Service, new: types.Service | None) -> None:
        if old.meta.id in self.rejected and (new is None or old.spec != new.spec):
            del self.rejected[old.meta.id]  # the operator may have copied the files meanwhile
        if new is None:
            self.homes.pop(old.meta.id, None)

    def remove_node(self, node_id: str) -> None:
        """Keep only the directories with files, before the report that tells them apart is lost."""
        for service_id, home in self.homes.items():
            if home.node_id == node_id:
                own = self.own(slot_task(self.services[service_id], 1))
                home.volumes[:] = [e.source for e in own if e.has_files and e.source in home.volumes]


def _binds(task: types.Task) -> list[types.Mount]:
    return [mount for mount in writable_mounts(task.spec) if mount.type == types.MOUNT_TYPE_BIND]


def _has_started(task: types.Task) -> bool:
    has_exited = task.state in (types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED)
    is_starting = reason_of(task) == types.TASK_REASON_STARTING
    return task.HasField("started_at") or is_starting or (has_exited and not task.host_restarted)
