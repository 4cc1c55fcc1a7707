"""The data that a task must find on its node. The worker checks it, because a report can be out of date."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import is_local_volume
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.preparation import was_assigned
from swarmnet.core.orchestrator.slots.volumes.names import mount_on
from swarmnet.core.orchestrator.slots.volumes.seeker import Seeker
from swarmnet.core.orchestrator.storage import location_of
from swarmnet.core.orchestrator.task_reasons import reason_of


def expected_data(seeker: Seeker, assigned: types.Task, node: types.Node) -> list[types.ExpectedData]:
    """Return what the worker must find before it starts a task. Only a protected one insists."""
    rejected = rejection_on(seeker, node)
    is_accepted = rejected is not None and (rejected.accepts_empty or not insists(seeker))
    return [] if assigned.accepts_empty or is_accepted else list(_known_data(seeker, assigned, node))


def insists(seeker: Seeker) -> bool:
    return seeker.is_stateful or bool(seeker.directories)


def _has_files_elsewhere(seeker: Seeker, mount: types.Mount, node: types.Node) -> bool:
    if mount.source in seeker.written:  # a job may have created the volume, and failed to restore it
        return seeker.has_lost_its_node and not any(
            copy.users for copy in seeker.copies.on(seeker.task, node)
        )
    own = [each for each in seeker.directories if each.source == mount.source]
    return any(each.has_files for each in own) and all(each.node_id != node.meta.id for each in own)


def rejection_on(seeker: Seeker, node: types.Node) -> types.Task | None:
    """Return the slot's last task on a node, if that did not find its data there."""
    tasks = seeker.transaction.get_index(Placement).in_slot(seeker.task)
    return last_without_data([task for task in tasks if task.node_id == node.meta.id])


def last_without_data(tasks: Sequence[types.Task]) -> types.Task | None:
    """Return the last of these tasks that has run or ended on a node, if its worker did not find its data."""
    attempts = (
        task for task in reversed(tasks) if was_assigned(task) and task.state >= types.TASK_STATE_RUNNING
    )
    last = next(attempts, None)
    is_rejected = last is not None and last.state == types.TASK_STATE_REJECTED
    return last if last and is_rejected and reason_of(last) == types.TASK_REASON_VOLUME else None


def _known_data(seeker: Seeker, assigned: types.Task, node: types.Node) -> Iterator[types.ExpectedData]:
    for index, declared in enumerate(assigned.spec.mounts):
        if declared.read_only or not declared.source:
            continue
        mount = mount_on(declared, assigned, node)
        if _was_mounted(seeker, mount, node):
            is_strict = insists(seeker) and _was_mounted_here(seeker, mount, node)
            yield types.ExpectedData(mount=index, mounted=True, mounted_here=is_strict)
        elif _has_files_elsewhere(seeker, declared, node):
            yield types.ExpectedData(mount=index, has_files=True)
        elif is_local_volume(declared) and _has_own_data(seeker, mount.source, node):
            yield types.ExpectedData(mount=index)


def _was_mounted(seeker: Seeker, mount: types.Mount, node: types.Node) -> bool:
    """Report whether the service has written to the mount on shared storage, or on a disk of this node."""
    reports, location = seeker.homes.reports, location_of(mount)
    anywhere = (record for records in reports.mounts.of(location).values() for record in records)
    here = list(reports.mounts.on(location, node.meta.id))
    if mount.source in seeker.last_volumes(node):
        here += reports.copies.on(mount.source, node.meta.id)
    records = chain(
        (record for record in anywhere if record.storage == types.STORAGE_SHARED),
        (record for record in here if record.storage == types.STORAGE_OWN_DISK),
    )
    return any(user.service == seeker.spec.name for record in records for user in record.users)


def _was_mounted_here(seeker: Seeker, mount: types.Mount, node: types.Node) -> bool:
    """Report whether this node had a file system there, so that local files can only be a copy."""
    return any(
        user.service == seeker.spec.name
        for record in seeker.homes.reports.mounts.on(location_of(mount), node.meta.id)
        if record.storage in (types.STORAGE_OWN_DISK, types.STORAGE_SHARED)
        for user in record.users
    )


def _has_own_data(seeker: Seeker, name: str, node: types.Node) -> bool:
    copy = seeker.copies.named(name).get(node.meta.id)
    if copy is None or name not in seeker.last_volumes(node):
        return False
    return bool(copy.recorded) and copy.is_visible_to(seeker.task.spec)
