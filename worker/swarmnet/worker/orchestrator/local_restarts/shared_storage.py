"""Finds a task's writable mounts that a replacement on another node could write to as well."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import LOCAL
from swarmnet.worker.orchestrator.process.private import mount_table, unescape_path
from swarmnet.worker.threads import Threads

_LOCAL_TYPES: Final = frozenset(
    {
        *("bcachefs", "btrfs", "erofs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuseblk", "hostfs", "jfs"),
        *("iso9660", "nilfs2", "ntfs3", "overlay", "reiserfs", "squashfs", "ubifs", "vfat", "xfs", "zfs"),
        *("binfmt_misc", "bpf", "cgroup", "cgroup2", "configfs", "debugfs", "devpts", "devtmpfs", "efivarfs"),
        *("fusectl", "hugetlbfs", "mqueue", "nsfs", "proc", "pstore", "ramfs", "rootfs", "securityfs"),
        *("selinuxfs", "sysfs", "tmpfs", "tracefs"),
    }
)
"""The file systems that only one host can write to. An unknown one, such as a FUSE client, may be shared."""

ResolveVolume = Callable[[str, types.Mount], Awaitable[types.Mount]]
"""Returns a task's volume mount as its node has it: an existing volume's driver overrides the service's."""


class SharedStorage:
    """Examines mounts on this host. A hung file server or engine delays only the task that uses it."""

    def __init__(self, resolve_volume: ResolveVolume) -> None:
        self._resolve_volume = resolve_volume
        self._threads = Threads()

    async def find(self, task: types.Task) -> str:
        """Describe a writable mount of the task that may be shared, or return "" if there is none."""
        for each in task.spec.mounts:
            if each.read_only or each.type == types.MOUNT_TYPE_TMPFS:
                continue
            kind = await self._shared_kind(each)
            if not kind and each.type == types.MOUNT_TYPE_VOLUME and each.source:
                kind = await self._shared_kind(await self._resolve_volume(task.meta.id, each))
            if kind:
                return f"{each.target} is on shared storage ({kind})"
        return ""

    async def _shared_kind(self, mount: types.Mount) -> str:
        options = mount.volume_options
        if mount.type == types.MOUNT_TYPE_BIND:
            source = mount.source
        elif mount.volume_driver not in LOCAL:
            return f"volume plugin {mount.volume_driver}"
        elif {"bind", "rbind"} & set(options.get("o", "").split(",")):
            source = options.get("device", "")
        else:
            kind = options.get("type", "")
            return "" if kind in _LOCAL_TYPES else kind
        return await self._threads.run(lambda: _shared_type(Path(os.path.realpath(source)), mount_table()))


def _shared_type(path: Path, table: Iterable[str]) -> str:
    """Return the type of a file system at or below `path` that may be shared, or ""."""
    rows = (line.split(" ") for line in table)
    kinds = {unescape_path(row[4]): row[row.index("-") + 1] for row in rows}
    own = next((kinds[each] for each in (path, *path.parents) if each in kinds), "unknown")
    below = (kind for point, kind in kinds.items() if point.is_relative_to(path))
    return next((each for each in (own, *below) if each not in _LOCAL_TYPES), "")
