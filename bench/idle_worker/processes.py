"""The processes of a lab host's daemon, and their CPU time."""

import os
import time
from contextlib import suppress
from pathlib import Path


def daemon_pids(namespace: str) -> list[int]:
    """Return root's processes in a network namespace, with their descendants. Tasks run as another user."""
    inode, parents, found = os.stat(namespace).st_ino, {}, set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
            if status["Uid"].split()[0] == "0":
                parents[int(process.name)] = int(status["PPid"])
                if (process / "ns/net").stat().st_ino == inode:
                    found.add(int(process.name))
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return sorted(found)


def cpu_s(pids: list[int]) -> float:
    """Return the CPU time of the processes and of the children that they have reaped."""
    total = 0.0
    for pid in pids:
        with suppress(OSError):
            reaped = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
            total += time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3)
            total += sum(map(int, reaped)) / os.sysconf("SC_CLK_TCK")
    return total
