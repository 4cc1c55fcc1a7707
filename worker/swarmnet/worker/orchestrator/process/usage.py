"""What tasks use of this host, by /proc: the same for processes and for containers, with limits or without.

A task is its pid namespace. What its processes used that have ended is with those who waited for them: in the
end with the namespace's first process.
"""

from __future__ import annotations

import os
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from time import time
from typing import Final

from swarmnet.api.v1.usage_pb2 import TaskUsage
from swarmnet.core.text.timestamps import duration, stamp

PROC: Final = Path("/proc")
_TICK_S: Final = 1 / os.sysconf("SC_CLK_TCK")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
_PARENT: Final = 1
_CPU: Final = slice(11, 15)
"""utime, stime, and those of children that ended: proc_pid_stat(5), from the third field on."""
_THREADS: Final = 17
_RECEIVED, _SENT = 0, 8
"""The places of these numbers behind an interface's name in /proc/PID/net/dev."""


def read_usage(first: Mapping[str, int], proc: Path = PROC) -> list[TaskUsage]:
    """What the tasks use. `first`: the pid of each one's first process. One that has ended is left out."""
    usages: dict[int, TaskUsage] = {}
    first_of: dict[int, int] = {}
    for task_id, pid in first.items():
        with suppress(OSError):
            usages[pid] = _begun(task_id, proc / str(pid))
            with suppress(PermissionError):
                first_of[_namespace(proc / str(pid))] = pid
    cpu_ticks = dict.fromkeys(usages, 0)
    processes = dict(_processes(proc))
    for pid, fields in processes.items():
        with suppress(OSError):  # it has ended meanwhile
            if (usage := usages.get(begun := _first(pid, processes, usages, first_of, proc))) is not None:
                resident, shared = map(int, (proc / str(pid) / "statm").read_text().split()[1:3])
                cpu_ticks[begun] += sum(map(int, fields[_CPU]))
                usage.threads += int(fields[_THREADS])
                usage.memory_bytes += (resident - shared) * _PAGE_BYTES
    for pid, usage in usages.items():
        usage.cpu.CopyFrom(duration(cpu_ticks[pid] * _TICK_S))
    return list(usages.values())


def _first(
    pid: int,
    processes: Mapping[int, list[bytes]],
    tasks: Container[int],
    first_of: Mapping[int, int],
    proc: Path,
) -> int:
    """The first process of the task that the process is of; 0 if it is of none. `first_of`: by namespace.

    Without CAP_SYS_PTRACE only some processes tell their namespace. Others are of the task whose first
    process they descend from.
    """
    with suppress(PermissionError):
        if (found := first_of.get(_namespace(proc / str(pid)))) is not None:
            return found
    while pid not in tasks and pid in processes:
        pid = int(processes[pid][_PARENT])
    return pid if pid in tasks else 0


def _begun(task_id: str, process: Path) -> TaskUsage:
    usage = TaskUsage(task_id=task_id, read_at=stamp(time()))
    for line in (process / "net/dev").read_text().splitlines():
        name, colon, numbers = line.partition(":")
        if colon and name.strip() != "lo":
            counted = numbers.split()
            usage.received_bytes += int(counted[_RECEIVED])
            usage.sent_bytes += int(counted[_SENT])
    return usage


def _processes(proc: Path) -> Iterator[tuple[int, list[bytes]]]:
    """Each one's pid, and its fields in `stat` from the third on. Before these is its name, of which the
    kernel keeps 15 bytes, and perhaps half of a letter."""
    for process in proc.iterdir():
        if process.name.isdecimal():
            with suppress(OSError):  # it has ended meanwhile
                yield int(process.name), (process / "stat").read_bytes().rpartition(b")")[2].split()


def _namespace(process: Path) -> int:
    return os.stat(process / "ns/pid").st_ino
