"""The data that a task must find on its node. The worker checks it, because a report can be out of date."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.volumes.names import is_written_by, location_on, name_on
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import Protection
from swarmnet.core.orchestrator.task_reasons import reason_of


def expected_data(pending: PendingTask, node: types.Node) -> Iterator[types.ExpectedData]:
    """Yield what the worker must find before it starts a task. Only a protected one insists."""
    rejected, insists = rejection_on(pending.in_slot, node), pending.protection >= Protection.STAYS
    if pending.task.accepts_empty or (rejected is not None and (rejected.accepts_empty or not insists)):
        return
    for index, mount in enumerate(pending.mounts):
        if mount.read_only or not mount.source:
            continue
        name = name_on(mount.source, pending.task, node)
        copy = pending.copies.named(name).get(node.meta.id) if mount.source in pending.written else None
        by_node = pending.homes.reports.mounts.of(location_on(mount, pending.task, node))
        here = [
            e
            for e in by_node.get(node.meta.id, ())
            if e.storage in (types.STORAGE_OWN_DISK, types.STORAGE_SHARED)
        ]
        shared = (e for records in by_node.values() for e in records if e.storage == types.STORAGE_SHARED)
        resident = copy if copy and name in pending.last_volumes(node) else None
        on_disk = [e for e in resident.records if e.storage == types.STORAGE_OWN_DISK] if resident else []
        directories = [each for each in pending.directories if each.source == mount.source]
        if is_written_by(pending.spec, [*here, *on_disk, *shared]):
            # Where this node had a file system, local files can only be a copy.
            yield types.ExpectedData(
                mount=index, mounted=True, mounted_here=insists and is_written_by(pending.spec, here)
            )
        elif (
            any(e.has_files for e in directories) and all(e.node_id != node.meta.id for e in directories)
        ) or (copy and not copy.users and pending.has_lost_its_node):
            yield types.ExpectedData(mount=index, has_files=True)
        elif resident and resident.recorded and resident.is_mountable_by(pending.task.spec):
            yield types.ExpectedData(mount=index)


def rejection_on(in_slot: Sequence[types.Task], node: types.Node | None) -> types.Task | None:
    """Return a slot's last task that has run or ended, on a node or any, if its worker missed its data."""
    there = (task for task in reversed(in_slot) if node is None or task.node_id == node.meta.id)
    last = next(
        (task for task in there if was_assigned(task) and task.state >= types.TASK_STATE_RUNNING), None
    )
    is_rejected = last is not None and last.state == types.TASK_STATE_REJECTED
    return last if last and is_rejected and reason_of(last) == types.TASK_REASON_VOLUME else None
