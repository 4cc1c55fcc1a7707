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
_FOLLOWING_PROPAGATIONS: Final = ("rslave", "rshared")
"""Both modes show the host's later mounts to the task. They are equivalent because a task cannot mount."""
_BIND_OPTIONS: Final = frozenset(("ro", "rw", "defaults", "nodev", "private", "rprivate"))
"""The mount options accepted for a bind volume. All except `ro` describe the default."""


def _volume_file_system(mount: types.Mount) -> FileSystem | None:
    """Return the file system behind a volume mount, or None for an ordinary directory volume.

    Raise FailedPrecondition for options that only a Docker engine supports.
    """
    for why in obstacles(types.ServiceSpec(mounts=[mount])):
        raise FailedPrecondition(why)
    volume = file_system(mount)
    if (
        volume is not None
        and volume.kind == "bind"
        and (unknown := sorted(set(volume.options) - _BIND_OPTIONS))
    ):
        raise FailedPrecondition(
            f"no option {unknown[0].partition('=')[0]!r} for a bind volume of a process task: use only ro"
        )
    if (labels := typed_labels(mount)) and (volume is not None or not mount.source):
        raise FailedPrecondition(
            f"cannot set volume-label {labels[0]!r}: process tasks support labels only on a volume with a "
            "source and no volume-opt"
        )
    return volume


def _encode_volume(volume: FileSystem, mount: types.Mount, target: str) -> str:
    """Encode a file system volume as a `mount` field of the shim's spec."""
    options = ",".join(_resolve_options(volume))
    return encode_mount(volume.kind, volume.device, target, read_only=mount.read_only, options=options)


def _resolve_options(volume: FileSystem) -> Iterator[str]:
    """Yield the volume's options with the host name in `addr=` resolved, because the kernel needs an address.

    Raise FailedPrecondition if the name does not resolve.
    """
    for option in volume.options:
        host = option.removeprefix(_ADDRESS)
        if host == option:
            yield option
            continue
        try:
            yield f"{_ADDRESS}{socket.getaddrinfo(host, None)[0][4][0]}"
        except (OSError, UnicodeError) as error:  # UnicodeError: not a valid host name
            why = error.strerror if isinstance(error, OSError) else "invalid host name"
            raise FailedPrecondition(f"cannot resolve the volume's server {host}: {why}") from None


def _bind_kind(mount: types.Mount, source: Path) -> str:
    """Return the shim's mount kind for a bind mount: "follow" if later host mounts propagate, else "bind".

    Raise FailedPrecondition if the requested propagation is not possible.
    """
    propagation = mount.bind_propagation
    if propagation in ("", "private", "rprivate"):
        return "bind"
    if propagation not in _FOLLOWING_PROPAGATIONS:
        raise FailedPrecondition(
            f"process tasks do not support bind-propagation={propagation}: use {_FOLLOWING_PROPAGATIONS[0]}"
        )
    if not _is_shared(source):
        raise FailedPrecondition(
            f"cannot propagate mounts from {mount.source}: it is not on a shared mount; "
            "run `mount --make-rshared` on the node"
        )
    return "follow"


def _is_shared(source: Path) -> bool:
    """Report whether the mount that contains `source` is shared or a slave, and so propagates mounts."""
    best = (-1, False)
    for line in mount_table():
        _, _, _, _, at, *rest = line.split(" ")
        if source.is_relative_to(path := mounted_at(at)):
            optional = rest[1 : rest.index("-")]
            best = max(
                best, (len(path.parts), any(each.startswith(("shared:", "master:")) for each in optional))
            )
    return best[1]
