"""Mounts as file descriptors, which outlast their mount namespace."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarmnet.host.system import libc

_SYS_OPEN_TREE: Final = 428
_SYS_MOVE_MOUNT: Final = 429
_SYS_MOUNT_SETATTR: Final = 442
_AT_EMPTY_PATH: Final = 0x1000
_AT_RECURSIVE: Final = 0x8000
_MOUNT_ATTR_RDONLY: Final = 1
_AT_FDCWD: Final = -100
_OPEN_TREE_CLONE: Final = 1
_MOVE_MOUNT_F_EMPTY_PATH: Final = 4


@contextmanager
def cloned(path: Path, *, recursive: bool = False) -> Generator[int]:
    """Yield a detached copy of the mount at `path`, and if `recursive` of the mounts below it."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | (_AT_RECURSIVE if recursive else 0)
    mount = libc.check(libc.libc.syscall(_SYS_OPEN_TREE, _AT_FDCWD, bytes(path), flags), "open_tree")
    try:
        yield mount
    finally:
        os.close(mount)


def set_read_only(mount: int, *, wanted: bool) -> None:
    added, cleared = (_MOUNT_ATTR_RDONLY, 0) if wanted else (0, _MOUNT_ATTR_RDONLY)
    change = libc.numbers(8, added, cleared, 0, 0)
    result = libc.libc.syscall(_SYS_MOUNT_SETATTR, mount, b"", _AT_EMPTY_PATH, change, len(change))
    libc.check(result, "mount_setattr, which needs Linux 5.12")


def attach(mount: int, path: Path) -> None:
    result = libc.libc.syscall(_SYS_MOVE_MOUNT, mount, b"", _AT_FDCWD, bytes(path), _MOVE_MOUNT_F_EMPTY_PATH)
    libc.check(result, "move_mount")


def detach(path: Path) -> None:
    libc.check(libc.libc.umount2(bytes(path), libc.MNT_DETACH), "umount")
