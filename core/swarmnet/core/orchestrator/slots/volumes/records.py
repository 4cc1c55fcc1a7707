"""A worker's records of its storage: what each is, which slots last wrote to it, and what it reports."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, MutableSequence, Sequence
from copy import deepcopy
from typing import Final, NamedTuple, TypeVar

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import is_local_volume, is_single_writer
from swarmnet.core.orchestrator.storage import (
    Kind,
    Storage,
    declared_backing,
    holds_slot,
    location_of,
    writable_mounts,
)

REPORT_BYTES: Final = 24 * 1024
OTHER_BYTES: Final = 12 * 1024
MAX_USERS: Final = 16
_MAX_IDLE: Final = 32
"""The limit on the records of missing volumes, and on those of unused mounts. No command removes them."""
_FRAMING_BYTES: Final = 3

_Entry = TypeVar("_Entry", types.VolumeCopy, types.RunningSlot)


class Key(NamedTuple):
    """A volume on one node. A Docker engine's volumes are separate from those of processes."""

    name: str
    docker: bool


class Started(NamedTuple):
    """A task that has started on the node, with what was found behind its mounts, by their index."""

    task: types.Task
    is_container: bool
    storage: Mapping[int, Storage]


class _Use(NamedTuple):
    mount: types.Mount
    storage: Storage
    writer: types.VolumeUser | None
    """None for a job or a reader."""


def key_of(record: types.VolumeCopy) -> Key:
    return Key(record.name, record.docker)


def updated(
    known: types.VolumeReport, found: Collection[Key], started: Sequence[Started]
) -> types.VolumeReport:
    """Return the records after a scan that has `found` these volumes, without the running slots."""
    volumes, mounts = defaultdict[Key, list[_Use]](list), defaultdict[str, list[_Use]](list)
    for each in started:
        for use in _uses(each):
            if is_local_volume(use.mount):
                volumes[Key(use.mount.source, each.is_container)].append(use)
            if use.writer is not None and not _is_plain_volume(use.mount, use.storage):
                mounts[location_of(use.mount)].append(use)
    before = {key_of(each): each for each in (*known.missing, *known.copies)}
    records = [_after(before.get(key), key, volumes[key]) for key in sorted({*before, *volumes, *found})]
    for record in records:
        _drop_departed_users(record, volumes)
    copies = [each for each in records if key_of(each) in found or _is_unlisted(each)]
    gone = before.keys() - set(map(key_of, copies))
    newest_first = {key_of(each): each for each in (*known.copies, *known.missing) if each.users}
    missing = _most_valuable(each for key, each in newest_first.items() if key in gone)
    return types.VolumeReport(copies=copies, missing=missing, mounts=_updated_mounts(known.mounts, mounts))


def _drop_departed_users(record: types.VolumeCopy, uses: Mapping[Key, Sequence[_Use]]) -> None:
    """Forget the services that have changed to the other executor's volume of this name."""
    here, there = (
        {use.writer.service for use in uses.get(Key(record.name, docker), ()) if use.writer}
        for docker in (record.docker, not record.docker)
    )
    for user in [each for each in record.users if each.service in there - here]:
        record.users.remove(user)


def written_volumes(started: Iterable[Started]) -> set[Key]:
    """Return the volumes on which a task has started that is neither a job nor a reader."""
    return {Key(use.mount.source, e.is_container) for e in started for use in _uses(e) if use.writer}


def _uses(started: Started) -> Iterator[_Use]:
    task, spec = started.task, started.task.spec
    for index, mount in enumerate(spec.mounts if task.service_id else ()):
        if mount.source:
            user = types.VolumeUser(service=spec.name, slot=task.slot, stateful=spec.stateful)
            if mount.type == types.MOUNT_TYPE_BIND and is_single_writer(spec):
                user.task_created_at.CopyFrom(task.meta.created_at)  # tells which host has its newest files
            storage = started.storage.get(index, types.STORAGE_UNSPECIFIED)
            yield _Use(mount, storage, None if mount.read_only or is_job(spec) else user)


def _is_plain_volume(mount: types.Mount, storage: Storage) -> bool:
    return declared_backing(mount).kind is Kind.VOLUME and holds_slot(storage)


def _is_unlisted(record: types.VolumeCopy) -> bool:
    """Report whether a volume exists although no executor lists it among those on its disk."""
    return record.bound or (bool(record.users) and not holds_slot(record.storage))


def _after(before: types.VolumeCopy | None, key: Key, uses: Sequence[_Use]) -> types.VolumeCopy:
    """Return a record after these uses. A mount that is still being examined keeps its last result."""
    before = before or types.VolumeCopy()
    written = [use for use in uses if use.writer is not None]
    return types.VolumeCopy(
        name=key.name,
        docker=key.docker,
        bound=bool(written[-1].mount.volume_options) if written else before.bound,
        users=_last_users(before.users, [use.writer for use in written if use.writer is not None]),
        storage=next(filter(None, (use.storage for use in (*written, *uses))), before.storage),
        refilled=before.refilled and not written,
        content=types.CONTENT_FILES if before.content == types.CONTENT_EMPTY else before.content,
    )


def _updated_mounts(
    known: Sequence[types.VolumeCopy], uses: Mapping[str, Sequence[_Use]]
) -> list[types.VolumeCopy]:
    before = {each.name: each for each in known}
    used = [_after(before.get(name), Key(name, docker=False), uses[name]) for name in sorted(uses)]
    for record in used:
        record.ClearField("bound")
    return used + _most_valuable(each for each in known if each.name not in uses)


def _most_valuable(records: Iterable[types.VolumeCopy]) -> list[types.VolumeCopy]:
    return sorted(records, key=_rank)[:_MAX_IDLE]


def _rank(record: types.VolumeCopy) -> tuple[bool, bool]:
    """Sort stateful services' records first, and those without users last."""
    return not any(user.stateful for user in record.users), not record.users


def _last_users(
    before: Sequence[types.VolumeUser], writers: Sequence[types.VolumeUser]
) -> list[types.VolumeUser]:
    """Return the slots that last wrote to a volume. A new service displaces those that have stopped.

    Without --stateful, a service's lowest slot stands for all, so that scaling rarely changes the report.
    """
    services = {each.service for each in writers}
    kept = before if services <= {each.service for each in before} else ()
    users = {(e.service, e.slot): e for e in kept if e.stateful or e.service not in services}
    lowest = {each.service: each for each in sorted(writers, key=lambda each: -each.slot)}
    users |= {(e.service, e.slot): e for e in writers if e.stateful or e is lowest[e.service]}
    return sorted(users.values(), key=lambda each: (not each.stateful, each.slot, each.service))[:MAX_USERS]


def running_slot(task: types.Task, records: types.VolumeReport) -> types.RunningSlot | None:
    """Describe a protected task that writes to more than plain volumes. The records of those say enough."""
    if not (task.spec.stateful or is_single_writer(task.spec)) or is_job(task.spec):
        return None
    shared = {each.name for each in records.copies if not holds_slot(each.storage)}
    mounts = writable_mounts(task.spec)
    others = (e for e in mounts if declared_backing(e).kind is not Kind.VOLUME or e.source in shared)
    if not (locations := sorted(set(map(location_of, others)))):
        return None
    return types.RunningSlot(
        task_id=task.meta.id, service_id=task.service_id, slot=task.slot, locations=locations
    )


def with_running(records: types.VolumeReport, running: Iterable[types.RunningSlot]) -> types.VolumeReport:
    result = deepcopy(records)
    result.ClearField("running")
    result.MergeFrom(types.VolumeReport(running=running))
    return result


def report(
    records: types.VolumeReport, room_bytes: int = 2 * REPORT_BYTES + OTHER_BYTES
) -> types.VolumeReport:
    """Return the records that fit, the most important first. A hello names each copy once more."""
    result, other_bytes = types.VolumeReport(), min(room_bytes, OTHER_BYTES)
    other_bytes -= _fill(result.running, records.running, other_bytes)
    other_bytes -= _fill(result.missing, records.missing, other_bytes)
    _fill(result.mounts, sorted(records.mounts, key=lambda each: (_rank(each), each.name)), other_bytes)
    copies_bytes = min((room_bytes - result.ByteSize()) // 2, REPORT_BYTES)
    copies_bytes -= _fill(result.copies, sorted(records.copies, key=_rank), copies_bytes)
    _fill(result.out_of_reach, records.out_of_reach, copies_bytes)
    known, sent = (len(e.copies) + len(e.running) + len(e.out_of_reach) for e in (records, result))
    result.omitted = known - sent
    return result


def _fill(target: MutableSequence[_Entry], entries: Iterable[_Entry], limit_bytes: int) -> int:
    """Append the first entries that fit, and return their size."""
    used_bytes = 0
    for entry in entries:
        if used_bytes + (size := entry.ByteSize() + _FRAMING_BYTES) > limit_bytes:
            break
        used_bytes += size
        target.append(entry)
    return used_bytes
