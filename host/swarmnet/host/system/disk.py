"""Free space, sync latency and faults of a disk."""

import errno
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, NoReturn

from swarmnet.host.system.stalls import Stalled

_SYNCS: Final = 9
_BLOCK: Final = bytes(4096)
_KEPT_FREE_BYTES: Final = 1 << 30
_LOW_INODES: Final = 50_000
KEPT_INODES: Final = 64
"""With fewer free inodes, a disk has no room. An image thus leaves enough of them for tasks to start."""
EXIT_FULL: Final = os.EX_CANTCREAT
"""The exit status of a subprocess that has failed on a full disk."""


class NoSpace(ValueError):
    """The data does not fit on the disk."""


class NoInodes(OSError):
    """The disk can hold no more files."""

    def __init__(self) -> None:
        super().__init__(errno.ENOSPC, "No inodes left on device")


def is_full(error: BaseException) -> bool:
    """Report whether a full disk caused the error, or one that it was raised from."""
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return True
    return isinstance(error, NoSpace) or (error.__cause__ is not None and is_full(error.__cause__))


def exit_with(error: Exception) -> NoReturn:
    """End a subprocess with the error on stderr, and with EXIT_FULL if a full disk caused it."""
    sys.stderr.write(f"{error}\n")
    sys.exit(EXIT_FULL if is_full(error) else 1)


def describe_error(error: OSError, folder: Path) -> str:
    """Return the error's text, or advice to free space if the disk of `folder` is full."""
    if is_full(error):
        return f"the disk of {folder} is full: free some space"
    return str(error)


def diagnose(error: OSError, folder: Path) -> tuple[str, str]:
    """Return the reason and the remedy for a failed write in `folder`."""
    if isinstance(error, NoInodes):
        return f"the disk of {folder} has run out of inodes", "Delete files there; `df -i` counts them."
    if is_full(error):
        return f"the disk of {folder} is full", "Free up space there."
    remedy = "Look for the cause in `dmesg` on that host, and repair the disk or its mount."
    if isinstance(error, Stalled):
        return str(error), remedy
    if error.errno == errno.EROFS:
        return f"the disk of {folder} is read-only", remedy
    return f"cannot write to {folder}: {error.strerror}", remedy


class Inodes(NamedTuple):
    """A disk's inodes. All figures are 0 if its file system has no limit."""

    free: int
    total: int

    @property
    def low(self) -> int:
        """The threshold of the warning: 5% of all, within fixed bounds."""
        return self.total and max(KEPT_INODES, min(_LOW_INODES, self.total // 20))

    @property
    def are_used_up(self) -> bool:
        return self.free < min(KEPT_INODES, self.total)


def inodes(folder: Path) -> Inodes:
    statistics = os.statvfs(folder)
    return Inodes(statistics.f_favail, statistics.f_files)


def require_inode(folder: Path) -> None:
    """Raise NoInodes if no file can be created, which the kernel reports like a lack of space."""
    if (found := inodes(folder)).total and not found.free:
        raise NoInodes


class DiskSpace(NamedTuple):
    """The space on a disk. `low_bytes` is the low-space threshold: the lesser of 1 GiB and 5% of the disk."""

    free_bytes: int
    low_bytes: int
    total_bytes: int = 0

    @property
    def is_low(self) -> bool:
        return self.free_bytes < self.low_bytes


def room(folder: Path) -> DiskSpace:
    """Return the space available to non-root users on the disk that holds `folder`."""
    statistics = os.statvfs(folder)
    free = 0 if Inodes(statistics.f_favail, statistics.f_files).are_used_up else statistics.f_bavail
    total = statistics.f_blocks * statistics.f_frsize
    return DiskSpace(free * statistics.f_frsize, min(_KEPT_FREE_BYTES, total // 20), total)


def measure_sync_s(folder: Path) -> float:
    """Return the median duration of a few small synced writes in `folder`. Blocks; may raise OSError."""
    require_inode(folder)
    with tempfile.TemporaryFile(dir=folder) as file:
        times = []
        for _ in range(_SYNCS):
            began = time.perf_counter()
            os.write(file.fileno(), _BLOCK)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return median(times)
