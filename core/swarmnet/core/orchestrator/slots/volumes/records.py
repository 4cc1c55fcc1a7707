"""A worker's records of its volumes: which slots last wrote to each, and which fit into its report."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.mounts import local_mounts

REPORT_BYTES: Final = 24 * 1024
MAX_USERS: Final = 16
_FRAMING_BYTES: Final = 3


class Key(NamedTuple):
    """A volume on one node. A Docker engine's volumes are separate from those of processes."""

    name: str
    docker: bool


def key_of(record: types.VolumeCopy) -> Key:
    return Key(record.name, record.docker)


def updated(
    records: Iterable[types.VolumeCopy], found: Collection[Key], started: Iterable[tuple[types.Task, bool]]
) -> list[types.VolumeCopy]:
    """Return the records of the volumes that were `found`, and of bound host directories, sorted by name.

    `started` has the node's tasks, each with whether it is a container. Jobs and readers are only guests.
    """
    known = {key_of(each): each for each in records}
    bound = {key for key, each in known.items() if each.bound}
    writers = defaultdict[Key, list[types.VolumeUser]](list)
    for task, docker in started:
        for mount in local_mounts(task.spec):
            if task.service_id and not (mount.read_only or is_job(task.spec)):
                key = Key(mount.source, docker)
                (bound.add if mount.volume_options else bound.discard)(key)
                user = types.VolumeUser(service=task.spec.name, slot=task.slot, stateful=task.spec.stateful)
                writers[key].append(user)
    return [
        types.VolumeCopy(
            name=key.name,
            docker=key.docker,
            bound=key in bound,
            users=_last_users(known[key].users if key in known else (), writers[key]),
        )
        for key in sorted(bound.union(found))
    ]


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


def report(records: Sequence[types.VolumeCopy], limit_bytes: int = REPORT_BYTES) -> types.VolumeReport:
    """Return the records that fit into the limit: stateful services' first, and unused volumes' last."""
    result = types.VolumeReport()
    for record in sorted(records, key=lambda each: (not any(u.stateful for u in each.users), not each.users)):
        limit_bytes -= record.ByteSize() + _FRAMING_BYTES
        if limit_bytes < 0:
            break
        result.copies.append(record)
    result.omitted = len(records) - len(result.copies)
    return result
