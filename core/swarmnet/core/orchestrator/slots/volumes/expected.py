"""The data that a task must find on its node. The worker checks it, because a report can be out of date."""

from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.volumes.names import is_written_by, location_on, name_on
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import Protection
from swarmnet.core.orchestrator.task_reasons import reason_of

_DISK, _SHARED = types.STORAGE_OWN_DISK, types.STORAGE_SHARED


def expected_data(pending: PendingTask, node: types.Node) -> Iterator[types.ExpectedData]:
    """Yield what the worker must find before it starts a task. Only a protected one insists."""
    rejected, insists = rejection_on(pending.in_slot, node), pending.protection >= Protection.STAYS
    if pending.task.accepts_empty or (rejected is not None and (rejected.accepts_empty or not insists)):
        return
    for index, mount in enumerate(pending.mounts):
        if mount.source and not mount.read_only and (expected := _expected_in(pending, mount, node)):
            expected.mount, expected.mounted_here = index, expected.mounted_here and insists
            yield expected


def _expected_in(pending: PendingTask, mount: types.Mount, node: types.Node) -> types.ExpectedData | None:
    name, node_id = name_on(mount.source, pending.task, node), node.meta.id
    copy = pending.copies.named(name).get(node_id) if mount.source in pending.written else None
    last = copy.records if copy and name in pending.last_volumes(node) else ()

    # It had files on another node, or a job was to restore them here.
    own = [each for each in pending.directories if each.source == mount.source]
    has_moved = any(each.has_files for each in own) and all(each.node_id != node_id for each in own)
    has_files = has_moved or bool(copy and not copy.users and pending.has_lost_its_node)

    # It has written to shared storage, or to a disk of this node. There, local files can only be a copy.
    by_node = pending.homes.reports.mounts.of(location_on(mount, pending.task, node))
    here = [e for e in by_node.get(node_id, ()) if e.storage in (_DISK, _SHARED)]
    shared = [e for records in by_node.values() for e in records if e.storage == _SHARED]
    mounted = is_written_by(pending.spec, [*here, *shared, *(e for e in last if e.storage == _DISK)])
    has_data = copy and any(record.users for record in last) and copy.is_mountable_by(pending.task.spec)
    expected = types.ExpectedData(mounted=mounted, mounted_here=is_written_by(pending.spec, here))
    expected.has_files = has_files
    return expected if mounted or has_files or has_data else None


def rejection_on(in_slot: Sequence[types.Task], node: types.Node | None) -> types.Task | None:
    """Return a slot's last task that has run or ended, on a node or any, if its worker missed its data."""
    there = (task for task in reversed(in_slot) if node is None or task.node_id == node.meta.id)
    last = next((e for e in there if was_assigned(e) and e.state >= types.TASK_STATE_RUNNING), None)
    is_rejected = last and last.state == types.TASK_STATE_REJECTED
    return last if last and is_rejected and reason_of(last) == types.TASK_REASON_VOLUME else None
