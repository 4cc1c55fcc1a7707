"""The index of the host whose directories each service's first slot last wrote to."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.mounts import is_per_task
from swarmnet.core.orchestrator.slots.nodes import is_lost, is_rejoined_as
from swarmnet.core.orchestrator.slots.volumes.names import depends_on_node, location_on, slot_task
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
        """Return the hosts' own directories that a slot last wrote to."""
        found = []
        for mount in _binds(task):
            for node_id in self._current_nodes(mount, task):
                record = self._record(mount, task, node_id)
                if holds_slot(record.storage) and record.content != types.CONTENT_SINGLE_FILE:
                    found.append(Directory(mount.source, node_id, record.content == types.CONTENT_FILES))
        return found

    def may_share_data(self, task: types.Task) -> bool:
        """Report whether a writable mount may be shared. Until it is examined, any of them may."""
        for mount in (each for each in writable_mounts(task.spec) if not is_per_task(each)):
            records = self.reports.mounts.of(location_on(mount, task, types.Node())).values()
            if not records or any(may_be_shared(e[0].storage) or not e[0].storage for e in records):
                return True
        return False

    def _current_nodes(self, mount: types.Mount, task: types.Task) -> list[str]:
        """Return the slot's home, unless the workers know better, or its host has joined again."""
        home, node = self.home(task), self.nodes.get(self.home(task).node_id)
        at_home = [home.node_id] if mount.source in home.volumes else []
        if not at_home or home.recovered:
            return self._last_used(mount, task) or at_home
        entries = self._last_used(mount, task) if node and is_lost(node) else []
        return [each for each in entries if node and is_rejoined_as(node, self.nodes[each])] or at_home

    def _record(self, mount: types.Mount, task: types.Task, node_id: str) -> types.VolumeCopy:
        location = location_on(mount, task, self.nodes.get(node_id, types.Node()))
        return next(iter(self.reports.mounts.on(location, node_id)), types.VolumeCopy())

    def _last_used(self, mount: types.Mount, task: types.Task) -> list[str]:
        """Return the node on which a slot last wrote to a directory, also under an earlier name.

        Records of 0.8.0 have no time, so there may be several. A new service's constraints come first.
        """
        service = self.services.get(task.service_id) or types.Service(spec=task.spec)
        is_new, times = not self.home(task).node_id, dict[str, int]()
        reported = self.reports.mounts.of(location_on(mount, task, types.Node()))
        for node_id in self.nodes if depends_on_node(mount.source) else reported:
            for user in (e for e in self._record(mount, task, node_id).users if e.slot == task.slot):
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
            self._move(new, new.node_id, [mount.source for mount in binds], is_final=bool(new.chosen_node_id))
            self.homes[new.service_id].task_id = new.meta.id
        elif new.state == types.TASK_STATE_REJECTED and reason_of(new) == types.TASK_REASON_VOLUME:
            self.rejected.setdefault(new.service_id, set()).add(new.node_id)

    def follow_service(self, old: types.Service, new: types.Service | None) -> None:
        if old.meta.id in self.rejected and (new is None or old.spec != new.spec):
            del self.rejected[old.meta.id]  # the operator may have copied the files meanwhile
        if new is None:
            self.homes.pop(old.meta.id, None)

    def remove_node(self, node_id: str) -> None:
        """Note which slots have files on a node, before its report is lost."""
        for task in (slot_task(service, 1) for service in self.services.values() if service.spec.mounts):
            own = self.own(task)
            node_ids = [each.node_id for each in own]
            if node_id in (self.home(task).node_id, *node_ids):
                current = node_id if node_id in node_ids else next(iter(node_ids), node_id)
                self._move(task, current, [each.source for each in own if each.has_files], is_final=True)

    def _move(self, task: types.Task, node_id: str, sources: list[str], *, is_final: bool) -> None:
        """Give a slot a new home. After a final move, the files at its previous one are out of date."""
        before, id_ = self.home(task), task.service_id
        left = sorted({*before.left_node_ids, before.node_id if is_final else ""} - {"", node_id})
        self.homes[id_] = store.SlotHome(service_id=id_, node_id=node_id, volumes=sources, left_node_ids=left)
        self.homes[id_].task_id = before.task_id
        self.rejected.pop(id_, None)


def _binds(task: types.Task) -> list[types.Mount]:
    return [mount for mount in writable_mounts(task.spec) if mount.type == types.MOUNT_TYPE_BIND]


def _has_started(task: types.Task) -> bool:
    has_exited = task.state in (types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED)
    is_starting = reason_of(task) == types.TASK_REASON_STARTING
    return task.HasField("started_at") or is_starting or (has_exited and not task.host_restarted)
