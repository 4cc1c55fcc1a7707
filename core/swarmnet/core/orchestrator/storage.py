"""Decides whether the data behind a mount is a node's own or shared, and what follows from that.

A worker calls `classify` with what it finds on its host, and reports the result. Placement, reboots and
restarts in place then ask `holds_slot` and `may_be_shared`.
"""

import posixpath
import shlex
from collections.abc import Mapping
from enum import Enum, auto
from pathlib import PurePath
from typing import Final, NamedTuple, TypeAlias

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import LOCAL, with_subpath

Storage: TypeAlias = "types.Storage.ValueType"

_OWN_TYPES: Final = frozenset(
    {
        *("bcachefs", "btrfs", "erofs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuseblk", "hostfs", "jfs"),
        *("iso9660", "nilfs2", "ntfs3", "overlay", "reiserfs", "squashfs", "ubifs", "vfat", "xfs", "zfs"),
        *("ramfs", "rootfs", "tmpfs"),
    }
)
_KERNEL_TYPES: Final = frozenset(
    {
        *("binfmt_misc", "bpf", "cgroup", "cgroup2", "configfs", "debugfs", "devpts", "devtmpfs", "efivarfs"),
        *("fusectl", "hugetlbfs", "mqueue", "nsfs", "proc", "pstore", "securityfs", "selinuxfs", "sysfs"),
        "tracefs",
    }
)
_SHARED_TYPES: Final = frozenset(
    {"afs", "beegfs", "ceph", "cifs", "gfs2", "gpfs", "lustre", "nfs", "nfs4", "ocfs2", "smb3"}
)
_STACKED_FUSE: Final = frozenset(
    f"fuse.{name}"
    for name in ("cryfs", "encfs", "fuse-overlayfs", "gocryptfs", "mergerfs", "shfs", "unionfs")
)
"""The FUSE file systems that usually lie on a host's own disks. The others are clients of a server."""


class Kind(Enum):
    VOLUME = auto()
    """A directory that an executor has made, or will make, for a named volume."""
    DIRECTORY = auto()
    """A path of the host."""
    FILE_SYSTEM = auto()
    """A file system that is mounted for the task."""
    PLUGIN = auto()
    GLOBAL_PLUGIN = auto()
    """A plugin which says that its volumes are the same on all hosts."""
    SPECIAL_FILE = auto()
    """A socket, a pipe or a device."""


class Backing(NamedTuple):
    """What is behind a mount. `name` is a file system's type or a plugin's name."""

    kind: Kind
    path: str = ""
    """Where its files are on the host, if that is known."""
    name: str = ""


class Verdict(NamedTuple):
    storage: Storage
    cause: str = ""
    """The file system or plugin that makes the storage shared or uncertain."""


def declared_backing(mount: types.Mount) -> Backing:
    """Return what a bind or volume mount asks for. An engine's existing volume may be something else."""
    options = mount.volume_options
    if mount.type == types.MOUNT_TYPE_BIND:
        return Backing(Kind.DIRECTORY, mount.source)
    if mount.volume_driver not in LOCAL:
        return Backing(Kind.PLUGIN, name=mount.volume_driver)
    if {"bind", "rbind"} & set(options.get("o", "").split(",")):
        return Backing(Kind.DIRECTORY, options.get("device", ""))
    return Backing(Kind.FILE_SYSTEM, name=options["type"]) if options.get("type") else Backing(Kind.VOLUME)


def classify(backing: Backing, mounted: Mapping[PurePath, str]) -> Verdict:
    """Return whose data a mount has. `mounted` has the type of each of the host's mount points."""
    match backing.kind:
        case Kind.SPECIAL_FILE:
            return Verdict(types.STORAGE_TRANSIENT)
        case Kind.FILE_SYSTEM:
            return Verdict(types.STORAGE_TRANSIENT) if backing.name == "tmpfs" else _of_type(backing.name)
        case Kind.PLUGIN:
            # Plugins serve a host's own disks too, so only the mounted file system can tell.
            is_shared = _of_path(PurePath(backing.path), mounted).storage == types.STORAGE_SHARED
            storage = types.STORAGE_SHARED if is_shared else types.STORAGE_UNCERTAIN
            return Verdict(storage, f"volume plugin {backing.name}")
        case Kind.GLOBAL_PLUGIN:
            return Verdict(types.STORAGE_SHARED, f"volume plugin {backing.name}")
        case Kind.DIRECTORY:
            return _of_path(PurePath(backing.path), mounted)
        case Kind.VOLUME:
            # A diskless host keeps its volumes on a server, but usually in a directory of its own.
            found = _of_path(PurePath(backing.path), mounted) if backing.path else Verdict(types.STORAGE_OWN)
            return found._replace(storage=types.STORAGE_UNCERTAIN) if found.cause else found


def _of_path(path: PurePath, mounted: Mapping[PurePath, str]) -> Verdict:
    verdict = _of_type(next((mounted[each] for each in (path, *path.parents) if each in mounted), "unknown"))
    if verdict.cause:
        return verdict
    # Part of the tree is this node's, and part may be shared.
    below = (_of_type(kind).cause for point, kind in mounted.items() if point.is_relative_to(path))
    if cause := next(filter(None, below), ""):
        return Verdict(types.STORAGE_UNCERTAIN, cause)
    is_disk = verdict.storage == types.STORAGE_OWN and path in mounted
    return Verdict(types.STORAGE_OWN_DISK) if is_disk else verdict


def _of_type(name: str) -> Verdict:
    if name in _OWN_TYPES:
        return Verdict(types.STORAGE_OWN)
    if name in _KERNEL_TYPES:
        return Verdict(types.STORAGE_TRANSIENT)
    is_fuse_client = name.partition(".")[0] == "fuse" and name not in _STACKED_FUSE
    is_shared = name in _SHARED_TYPES or is_fuse_client
    return Verdict(types.STORAGE_SHARED if is_shared else types.STORAGE_UNCERTAIN, name)


def holds_slot(storage: Storage) -> bool:
    """Report whether a slot could lose data by leaving the node."""
    return storage not in (types.STORAGE_SHARED, types.STORAGE_TRANSIENT)


def may_be_shared(storage: Storage) -> bool:
    """Report whether a task on another node could write to the same data."""
    return storage in (types.STORAGE_SHARED, types.STORAGE_UNCERTAIN)


def writable_mounts(spec: types.ServiceSpec) -> list[types.Mount]:
    """Return the mounts in which a task can leave data for another task."""
    return [each for each in spec.mounts[:] if each.source and not each.read_only]


def location_of(mount: types.Mount) -> str:
    """Return a name that is equal for mounts of the same data. It is a digest, as options can be secret."""
    from hashlib import sha256  # imported late: it loads OpenSSL, which most commands do not need

    backing, options = declared_backing(mount), mount.volume_options
    if backing.kind is Kind.DIRECTORY:
        place = posixpath.normpath(with_subpath(backing.path, mount))
    elif backing.kind is Kind.FILE_SYSTEM:
        servers = [each for each in options.get("o", "").split(",") if each.startswith("addr=")]
        place = " ".join(["server", *servers, with_subpath(options.get("device", "").rstrip("/"), mount)])
    else:
        place = f"volume {with_subpath(mount.source, mount)}"
    return sha256(place.encode()).hexdigest()[:16]


def accept_command(slot: str, source: str, node_id: str) -> str:
    """Return the command that lets a stateful slot start without the data in one of its mounts."""
    return shlex.join(["swarmnet", "volume", "choose", "--empty", "--node", node_id, source, slot])
