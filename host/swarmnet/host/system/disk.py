"""Free space and sync latency of a disk."""

from __future__ import annotations

import errno
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, NoReturn

_SYNCS: Final = 9
_BLOCK: Final = bytes(4096)
_KEPT_FREE_BYTES: Final = 1 << 30
EXIT_FULL: Final = os.EX_CANTCREAT
"""The exit status of a subprocess that has failed on a full disk."""


class NoSpace(ValueError):
    """The data does not fit on the disk."""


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
    free = statistics.f_bavail if statistics.f_favail or not statistics.f_files else 0  # 0 if out of inodes
    total = statistics.f_blocks * statistics.f_frsize
    return DiskSpace(free * statistics.f_frsize, min(_KEPT_FREE_BYTES, total // 20), total)


def measure_sync_s(folder: Path) -> float:
    """Return the median duration of a few small synced writes in `folder`. Blocks; may raise OSError."""
    with tempfile.TemporaryFile(dir=folder) as file:
        times = []
        for _ in range(_SYNCS):
            began = time.perf_counter()
            os.write(file.fileno(), _BLOCK)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return median(times)
