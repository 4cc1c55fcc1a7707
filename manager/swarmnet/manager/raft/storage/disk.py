"""All that Raft asks of a disk; files that are as before or as wanted, whatever moment the power goes."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol, TypeVar

from swarmnet.core.errors import Internal
from swarmnet.host import libc

T = TypeVar("T")
_RESERVE: Final = 8
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
"""The process has as many files open as it may, or the machine has."""


class File(Protocol):
    """An open file. Written but not synced bytes may be there after a power cut, in part, or not at all.

    OSError from `sync` says that nothing is known of the file any more: stop using it.
    """

    def write(self, offset: int, data: bytes) -> None: ...
    def allocate(self, size_bytes: int) -> None:
        """Make the file at least this long, zeros, and have room on the disk for all of it."""

    def truncate(self, size_bytes: int) -> None: ...
    def sync(self) -> None: ...
    def close(self) -> None: ...


class Lock(Protocol):
    """Held until `close`, or until the process ends."""

    def close(self) -> None: ...


class Disk(Protocol):
    """Every method raises OSError as the system call does. Names are durable once their folder is synced."""

    def make_folder(self, path: Path) -> None:
        """Make it (mode 0700) and what is above it, durably, if it is not there."""

    def is_folder(self, path: Path) -> bool: ...
    def names(self, folder: Path) -> list[str]: ...
    def read(self, path: Path) -> bytes: ...
    def create(self, path: Path) -> File:
        """A new, empty file (mode 0600), in place of what has that name."""

    def open(self, path: Path) -> File:
        """An existing file, to change it."""

    def rename(self, path: Path, to: Path) -> None: ...
    def remove(self, path: Path) -> None: ...
    def sync_folder(self, path: Path) -> None: ...
    def free_bytes(self, folder: Path) -> int:
        """What a process without privileges may still store there."""

    def birth(self, path: Path) -> str:
        """What this file has, and no copy of it; empty where the file system has no such thing."""

    def boot(self) -> str:
        """Another one each time that the machine is started."""

    def lock(self, path: Path) -> Lock:
        """Keep every other process out. BlockingIOError when one is in."""


class RealDisk:
    """The disk of this machine."""

    def make_folder(self, path: Path) -> None:
        missing = [each for each in (path, *path.parents) if not each.is_dir()]
        for folder in reversed(missing):
            folder.mkdir(mode=0o700, exist_ok=True)
            self.sync_folder(folder.parent)

    def is_folder(self, path: Path) -> bool:
        return path.is_dir()

    def names(self, folder: Path) -> list[str]:
        return _with_reserve(lambda: os.listdir(folder))

    def read(self, path: Path) -> bytes:
        return _with_reserve(path.read_bytes)

    def create(self, path: Path) -> File:
        return _RealFile(_open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC))

    def open(self, path: Path) -> File:
        return _RealFile(_open(path, os.O_WRONLY))

    def rename(self, path: Path, to: Path) -> None:
        path.replace(to)

    def remove(self, path: Path) -> None:
        path.unlink()

    def sync_folder(self, path: Path) -> None:
        descriptor = _open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            _close(descriptor)

    def free_bytes(self, folder: Path) -> int:
        found = os.statvfs(folder)
        return found.f_bavail * found.f_frsize

    def birth(self, path: Path) -> str:
        return _with_reserve(lambda: libc.birth(str(path)))

    def boot(self) -> str:
        return self.read(_BOOT_ID).decode().strip()

    def lock(self, path: Path) -> Lock:
        descriptor = _open(path, os.O_RDWR | os.O_CREAT)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            _close(descriptor)
            raise
        return _RealFile(descriptor)


class _RealFile:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(self._descriptor, view, offset)
            view, offset = view[written:], offset + written

    def allocate(self, size_bytes: int) -> None:
        os.posix_fallocate(self._descriptor, 0, size_bytes)

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._descriptor, size_bytes)

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        _close(self._descriptor)


_reserve: Final[list[int]] = []
"""Descriptors for Raft's files when connections have all others: without one a leader could not go on."""


def _close(descriptor: int) -> None:
    os.close(descriptor)
    with suppress(OSError):
        while len(_reserve) < _RESERVE:
            _reserve.append(os.open("/dev/null", os.O_RDONLY))


def _with_reserve(call: Callable[[], T]) -> T:
    """What `call`, which needs a descriptor, returns. Others may be quicker to take the one that is given up
    for it: then the next one is."""
    while True:
        try:
            return call()
        except OSError as error:
            if error.errno not in _NO_DESCRIPTOR:
                raise
            try:
                os.close(_reserve.pop())
            except IndexError:
                raise error from None


def _open(path: Path, flags: int) -> int:
    return _with_reserve(lambda: os.open(path, flags, 0o600))


REAL_DISK: Final = RealDisk()
_UNFINISHED: Final = ".new"


def damaged(path: Path, what: str) -> Internal:
    """The error for a file that cannot be trusted; starting without it could lose what others rely on.

    So could an older copy of it, which is why the hint warns of the backup that comes to mind.
    """
    return Internal(
        f"{path} {what}",
        hint="Do not put an older copy in its place: it lacks what this manager has promised since. While "
        "other managers lead the swarm, remove this one there with `swarmnet node rm --force`, move its "
        "state directory away, and join again. If it was the only one, move it away, too, and `swarmnet "
        "swarm restore` the newest backup: what changed after that is lost.",
    )


def is_full(error: OSError) -> bool:
    """Whether it says that there is no room, or no file descriptor, for now; everything else says that the
    disk cannot be relied on."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT, *_NO_DESCRIPTOR)


def replace_file(disk: Disk, path: Path, data: bytes) -> None:
    """Give `path` this content, durably: new file, sync, rename, sync of the folder. If full, as before."""
    fresh = path.with_name(path.name + _UNFINISHED)
    file = disk.create(fresh)
    try:
        file.write(0, data)
        file.sync()
        disk.rename(fresh, path)
    except OSError as error:
        if is_full(error):
            disk.remove(fresh)
        raise
    finally:
        file.close()
    try:
        disk.sync_folder(path.parent)
    except OSError as error:  # whatever the reason: it is no longer as before
        raise OSError(
            errno.EIO, f"replaced, and perhaps not for good: {error.strerror}", str(path)
        ) from error


def remove_unfinished(disk: Disk, folder: Path) -> None:
    """Give back the room of what a crash left of `replace_file`."""
    for name in disk.names(folder):
        if name.endswith(_UNFINISHED):
            disk.remove(folder / name)
