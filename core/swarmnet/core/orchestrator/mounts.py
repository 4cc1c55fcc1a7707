"""What mounts may say besides source and target, and what options of the volume driver local mean."""

from __future__ import annotations

from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument

LOCAL: Final = ("", "local")
"""Names of the driver that nodes have by themselves; engines may have more."""
PROPAGATIONS: Final = ("private", "rprivate", "slave", "rslave", "shared", "rshared")
FILE_SYSTEMS: Final = ("nfs", "nfs4", "cifs", "smb3", "ceph", "tmpfs")
"""File systems of the network and of memory. With one on a disk a task could read the files of its node, keys
included."""
_OF_STACKS: Final = "com.docker."
"""Labels that nobody typed: docker's client adds them."""
_BINDS: Final = ("", "none", "bind")
_OPTIONS: Final = ("type", "device", "o")


class FileSystem(NamedTuple):
    """A file system to mount for a task. `kind` is bind for a folder of the node, or one of FILE_SYSTEMS."""

    kind: str
    device: str
    options: tuple[str, ...]


def file_system(mount: types.Mount) -> FileSystem | None:
    """The file system of the mount's volume; None for a folder that the node makes. InvalidArgument for wrong
    options."""
    said = mount.volume_options
    if not said or mount.volume_driver not in LOCAL:
        return None
    if unknown := sorted(said.keys() - set(_OPTIONS)):
        raise InvalidArgument(
            f"the volume driver local has no option {unknown[0]!r}", hint=f"It has {', '.join(_OPTIONS)}."
        )
    kind, device = said.get("type", ""), said.get("device", "")
    options = tuple(filter(None, said.get("o", "").split(",")))
    if not device:
        raise InvalidArgument(
            f"the volume at {mount.target} has options and no device", hint="Say volume-opt=device=..., too."
        )
    if binds := {"bind", "rbind"} & set(options):
        if kind not in _BINDS:  # an engine would pass the type over, and bind whatever folder the device is
            raise InvalidArgument(
                f"a volume of type {kind!r} cannot have o={min(binds)}", hint="Leave one of them out."
            )
        if not device.startswith("/") or ".." in device.split("/"):
            raise InvalidArgument(f"device {device!r} is no path of a node", hint="Begin it with /.")
        return FileSystem("bind", device, tuple(each for each in options if each not in ("bind", "rbind")))
    if kind not in FILE_SYSTEMS:
        raise InvalidArgument(
            f"volumes cannot be of type {kind!r}",
            hint=f"There are {', '.join(FILE_SYSTEMS)}, and a folder of the node: o=bind. Mount a disk on "
            "the node itself, and bind a folder of it.",
        )
    return FileSystem(kind, device, options)


def typed_labels(mount: types.Mount) -> list[str]:
    """The names of the labels that somebody wants on the mount's volume."""
    return sorted(name for name in mount.volume_labels if not name.startswith(_OF_STACKS))


def check_options(mount: types.Mount) -> None:
    """InvalidArgument for options that a mount of this type does not have."""
    about_volumes = mount.volume_driver or mount.volume_options or mount.volume_labels or mount.volume_nocopy
    if about_volumes and mount.type != types.MOUNT_TYPE_VOLUME:
        raise InvalidArgument("volume options of a mount that is none", hint="Write type=volume.")
    if mount.bind_propagation and mount.type != types.MOUNT_TYPE_BIND:
        raise InvalidArgument("bind-propagation of a mount that is no bind", hint="Write type=bind.")
    if mount.bind_propagation and mount.bind_propagation not in PROPAGATIONS:
        raise InvalidArgument(
            f"invalid propagation {mount.bind_propagation!r}", hint=f"Use {', '.join(PROPAGATIONS)}."
        )
    file_system(mount)
