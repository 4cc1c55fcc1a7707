"""Volumes that are no folder of the node's: what the kernel is asked for, for each task that has one."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.mounts import FileSystem, file_system, typed_labels
from swarmnet.core.orchestrator.processes import obstacles
from swarmnet.worker.orchestrator.process.private import mount_table, mounted_at
from swarmnet.worker.orchestrator.shim.taskfiles import encode_mount

_ADDRESS: Final = "addr="
_LATER: Final = ("rslave", "rshared")
"""A task mounts nothing itself: both give it what its node mounts there later."""
_OF_FOLDERS: Final = frozenset(("ro", "rw", "defaults", "nodev", "private", "rprivate"))
"""All but the first say what is so in any case."""


def volume_of(mount: types.Mount) -> FileSystem | None:
    """None for a folder of the node's. FailedPrecondition for what only engines have."""
    for why in obstacles(types.ServiceSpec(mounts=[mount])):
        raise FailedPrecondition(why)
    volume = file_system(mount)
    if volume is not None and volume.kind == "bind" and (more := sorted(set(volume.options) - _OF_FOLDERS)):
        raise FailedPrecondition(
            f"no option {more[0].partition('=')[0]!r} for a folder of the node in a task that is a process: "
            "there is ro"
        )
    if (labels := typed_labels(mount)) and (volume is not None or not mount.source):
        raise FailedPrecondition(
            f"no volume-label {labels[0]!r} here: where tasks are processes, a volume is kept if it has a "
            "source and no volume-opt"
        )
    return volume


def encode_volume(volume: FileSystem, mount: types.Mount, target: str) -> str:
    """The volume's mount, as the shim reads it."""
    options = ",".join(_resolved(volume))
    return encode_mount(volume.kind, volume.device, target, read_only=mount.read_only, options=options)


def _resolved(volume: FileSystem) -> Iterator[str]:
    """The kernel takes a server's address, and no name. FailedPrecondition for a name that has none."""
    for option in volume.options:
        host = option.removeprefix(_ADDRESS)
        if host == option:
            yield option
            continue
        try:
            yield f"{_ADDRESS}{socket.getaddrinfo(host, None)[0][4][0]}"
        except (OSError, UnicodeError) as error:  # the latter for what can be no name
            why = error.strerror if isinstance(error, OSError) else "it is no name of a host"
            raise FailedPrecondition(
                f"the node knows no address of the volume's server {host}: {why}"
            ) from None


def kind_of_bind(mount: types.Mount, source: Path) -> str:
    """The shim's kind of bind mount: with what the node mounts there later, or without. FailedPrecondition
    where there can be nothing."""
    wanted = mount.bind_propagation
    if wanted in ("", "private", "rprivate"):
        return "bind"
    if wanted not in _LATER:
        raise FailedPrecondition(
            f"tasks that are processes cannot have bind-propagation={wanted}: use {_LATER[0]}"
        )
    if not _is_shared(source):
        raise FailedPrecondition(
            f"{mount.source} is on no shared mount of this node, so nothing propagates from there: "
            "`mount --make-rshared` changes that"
        )
    return "follow"


def _is_shared(source: Path) -> bool:
    """Whether the mount is that the path is on."""
    best = (-1, False)
    for line in mount_table():
        _, _, _, _, at, *rest = line.split(" ")
        if source.is_relative_to(path := mounted_at(at)):
            optional = rest[1 : rest.index("-")]
            best = max(
                best, (len(path.parts), any(each.startswith(("shared:", "master:")) for each in optional))
            )
    return best[1]
