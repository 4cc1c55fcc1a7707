"""Tells a stalled disk from a busy disk, a busy CPU and a paused process."""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

STALL_TIMEOUT_S: Final = 10.0
"""How long a call may make no progress before its disk counts as stalled."""
SAMPLE_S: Final = 0.5
_BUSY_WEIGHT: Final = 1 / 12
"""The share of the time that counts while the call or its disk still makes progress."""
_PROC: Final = Path("/proc")


class Stalled(OSError):
    """A call has made no progress on the disk of a directory."""

    def __init__(self, folder: Path) -> None:
        super().__init__(errno.ETIMEDOUT, f"the disk of {folder} is stalled")

    def __str__(self) -> str:
        return str(self.strerror)


class StallClock:
    """The time for which a thread or process has been stuck. Call `sample` every SAMPLE_S.

    `thread_id` and `device`, the file system's st_dev, are set once they are known.
    """

    def __init__(self, thread_id: int = 0) -> None:
        self.thread_id, self.device = thread_id, 0
        self.stuck_s = 0.0
        self._sampled_at = time.monotonic()
        self._progress: tuple[str, str] | None = None

    def sample(self) -> None:
        before, self._sampled_at = self._sampled_at, time.monotonic()
        elapsed_s = min(self._sampled_at - before, SAMPLE_S)  # in a longer gap, this process did not run
        status = _thread_status(self.thread_id)
        progress = status.get("voluntary_ctxt_switches", ""), _completed_writes(self.device)
        if self.thread_id and not status.get("State", "").startswith("R"):
            self.stuck_s += elapsed_s * (1 if self._progress in (None, progress) else _BUSY_WEIGHT)
        self._progress = progress


def runnable_threads(pid: int) -> Iterator[int]:
    """Yield the threads of a process and of its descendants that run, or wait for a CPU."""
    processes = [str(pid)]
    while processes:
        with suppress(OSError):  # the process has ended
            for thread in (_PROC / processes.pop() / "task").iterdir():
                if _thread_status(int(thread.name)).get("State", "").startswith("R"):
                    yield int(thread.name)
                processes += (thread / "children").read_text().split()


def _thread_status(thread_id: int) -> dict[str, str]:
    with suppress(OSError):  # the thread has ended
        lines = (_PROC / str(thread_id) / "status").read_text(errors="replace").splitlines()
        return {name: value.strip() for name, _, value in (each.partition(":") for each in lines)}
    return {}


def _completed_writes(device: int) -> str:
    """Return a block device's counter of writes, or "" for a file system without one device."""
    with suppress(OSError):
        for fields in map(str.split, (_PROC / "diskstats").read_text().splitlines()):
            if os.makedev(int(fields[0]), int(fields[1])) == device:
                return fields[7]
    return ""
