"""The disk interface of Raft's storage, its real implementation, and atomic file replacement."""

import errno
import fcntl
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol, TypeVar

from swarmnet.core.errors import Internal
from swarmnet.host.system import libc

T = TypeVar("T")
_RESERVE: Final = 8
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
"""The errors for reaching the process's or the system's limit of open files."""


class File(Protocol):
    """An open file. After a power loss, unsynced writes may be complete, partial or missing.

    If `sync` raises OSError, the file's state is unknown: stop using it.
    """

    def write(self, offset: int, data: bytes) -> None: ...
    def allocate(self, size_bytes: int) -> None:
        """Extend the file with zeros to at least this size, and reserve disk space for all of it."""

    def sync(self) -> None: ...
    def close(self) -> None: ...


class Lock(Protocol):
    """A file lock, held until `close` or until the process exits."""

    def close(self) -> None: ...


class Disk(Protocol):
    """The file system operations that Raft uses. Each raises OSError like its system call.

    Directory entries are durable once the directory is synced.
    """

    def make_folder(self, path: Path) -> None:
        """Durably create a directory and its missing parents, with mode 0700."""

    def is_folder(self, path: Path) -> bool: ...
    def names(self, folder: Path) -> list[str]: ...
    def read(self, path: Path) -> bytes: ...
    def create(self, path: Path) -> File:
        """Create an empty file with mode 0600, truncating any existing one."""

    def open(self, path: Path) -> File:
        """Open an existing file for writing."""

    def rename(self, path: Path, to: Path) -> None: ...
    def remove(self, path: Path) -> None: ...
    def sync_folder(self, path: Path) -> None: ...
    def free_bytes(self, folder: Path) -> int:
        """Return the space available to an unprivileged process."""

    def birth(self, path: Path) -> str:
        """Return an ID that distinguishes the file from any copy, or "" if the file system has none."""

    def boot_id(self) -> str:
        """Return an ID that changes at each boot of the machine."""

    def lock(self, path: Path) -> Lock:
        """Take an exclusive lock on the file. Raise BlockingIOError if another process holds it."""


class RealDisk:
    """The `Disk` implementation for the local file system."""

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

    def boot_id(self) -> str:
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

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        _close(self._descriptor)


_reserve: Final[list[int]] = []
"""Spare descriptors, so that Raft can still open files when connections have used up all others."""


def _close(descriptor: int) -> None:
    os.close(descriptor)
    with suppress(OSError):
        while len(_reserve) < _RESERVE:
            _reserve.append(os.open("/dev/null", os.O_RDONLY))


def _with_reserve(call: Callable[[], T]) -> T:
    """Run `call`. While it fails for lack of a descriptor, close a spare one and retry.

    Another thread may take the freed descriptor first, so several spares may be needed.
    """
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
    """Return the error for a damaged Raft file, without which the manager must not start.

    The hint warns against restoring an older copy, which could lose entries that other managers rely on.
    """
    return Internal(
        f"{path} {what}",
        hint="Do not replace it with an older copy, which lacks this manager's later votes and entries. If "
        "other managers have a leader, run `swarmnet node rm --force` there for this manager, move its "
        "state directory away, and join again. If it was the only manager, move the directory away and run "
        "`swarmnet swarm restore` with the newest backup; later changes are lost.",
    )


def is_full(error: OSError) -> bool:
    """Report whether the error is a temporary lack of space or descriptors. Any other error is fatal."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT, *_NO_DESCRIPTOR)


def replace_file(disk: Disk, path: Path, data: bytes) -> None:
    """Replace a file atomically and durably. If the disk is full, the old file is left unchanged."""
    temporary = path.with_name(path.name + _UNFINISHED)
    file = disk.create(temporary)
    try:
        file.write(0, data)
        file.sync()
        disk.rename(temporary, path)
    except OSError as error:
        if is_full(error):
            disk.remove(temporary)
        raise
    finally:
        file.close()
    try:
        disk.sync_folder(path.parent)
    except OSError as error:  # never report this as a full disk: the file has changed
        raise OSError(
            errno.EIO, f"file was replaced but may not be durable: {error.strerror}", str(path)
        ) from error


def remove_unfinished(disk: Disk, folder: Path) -> None:
    """Delete the temporary files that a crash in `replace_file` left behind."""
    for name in disk.names(folder):
        if name.endswith(_UNFINISHED):
            disk.remove(folder / name)
