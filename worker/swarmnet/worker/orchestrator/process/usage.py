"""Resource usage of tasks, from their cgroups or else from /proc.

Without cgroups of its own, a task is the set of processes in its pid namespace. The CPU time of an exited
process is charged to the process that reaped it, ultimately the task's init.
"""

import os
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from time import time
from typing import Final

from swarmnet.api.v1.usage_pb2 import TaskUsage
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.worker.orchestrator.process import cgroup_usage

PROC: Final = Path("/proc")
_TICK_S: Final = 1 / os.sysconf("SC_CLK_TCK")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
_PARENT: Final = 1
_CPU: Final = slice(11, 15)
"""The fields utime, stime, cutime and cstime of proc_pid_stat(5), counting from its third field."""
_THREADS: Final = 17
_RECEIVED, _SENT = 0, 8
"""The columns of the byte counters after an interface's name in /proc/PID/net/dev."""


def read_usage(init_pids: Mapping[str, int], proc: Path = PROC) -> list[TaskUsage]:
    """Return the CPU, memory, thread and network usage of each task that is still running.

    `init_pids` maps task ids to the pids of their keepers, or of containers' first processes.
    """
    usages: list[TaskUsage] = []
    uncounted: dict[int, TaskUsage] = {}
    mounted = cgroup_usage.hierarchies()
    for task_id, pid in init_pids.items():
        with suppress(OSError):  # the task has ended
            usages.append(usage := _network_usage(task_id, proc / str(pid)))
            if counters := cgroup_usage.read_counters(proc / str(pid), task_id, mounted):
                usage.cpu.CopyFrom(duration(counters.cpu_s))
                usage.memory_bytes, usage.threads = counters.memory_bytes, counters.threads
            else:
                uncounted[pid] = usage
    if uncounted:
        _add_processes(uncounted, proc)
    return usages


def _add_processes(usages: Mapping[int, TaskUsage], proc: Path) -> None:
    """Add up each task's processes. Its keeper adds only CPU time, which includes that of health checks."""
    by_namespace: dict[int, int] = {}
    keepers = set()
    for pid in usages:
        with suppress(OSError):
            inner = _namespace(proc / str(pid), "pid_for_children")
            by_namespace[inner] = pid
            if inner != _namespace(proc / str(pid)):
                keepers.add(pid)
    cpu_ticks = dict.fromkeys(usages, 0)
    processes = dict(_processes(proc))
    for pid, fields in processes.items():
        with suppress(OSError):  # the process has exited
            if (
                usage := usages.get(init := _find_init(pid, processes, usages, by_namespace, proc))
            ) is not None:
                resident, shared = map(int, (proc / str(pid) / "statm").read_text().split()[1:3])
                cpu_ticks[init] += sum(map(int, fields[_CPU]))
                if pid in keepers:
                    continue
                usage.threads += int(fields[_THREADS])
                usage.memory_bytes += (resident - shared) * _PAGE_BYTES
    for pid, usage in usages.items():
        usage.cpu.CopyFrom(duration(cpu_ticks[pid] * _TICK_S))


def _find_init(
    pid: int,
    processes: Mapping[int, list[bytes]],
    tasks: Container[int],
    by_namespace: Mapping[int, int],
    proc: Path,
) -> int:
    """Return the init pid of the task that contains a process, or 0 if no task does.

    `by_namespace` maps pid namespaces to init pids. Without CAP_SYS_PTRACE the namespace of some processes
    cannot be read; these are attributed by their ancestry.
    """
    with suppress(PermissionError):
        if (found := by_namespace.get(_namespace(proc / str(pid)))) is not None:
            return found
    while pid not in tasks and pid in processes:
        pid = int(processes[pid][_PARENT])
    return pid if pid in tasks else 0


def _network_usage(task_id: str, process: Path) -> TaskUsage:
    usage = TaskUsage(task_id=task_id, read_at=stamp(time()))
    for line in (process / "net/dev").read_text().splitlines():
        name, colon, numbers = line.partition(":")
        if colon and name.strip() != "lo":
            counted = numbers.split()
            usage.received_bytes += int(counted[_RECEIVED])
            usage.sent_bytes += int(counted[_SENT])
    return usage


def _processes(proc: Path) -> Iterator[tuple[int, list[bytes]]]:
    """Yield each process's pid and its `stat` fields from the third on.

    The file is read as bytes, because the kernel cuts the name at 15 bytes, possibly inside a character.
    """
    for process in proc.iterdir():
        if process.name.isdecimal():
            with suppress(OSError):  # the process has exited
                yield int(process.name), (process / "stat").read_bytes().rpartition(b")")[2].split()


def _namespace(process: Path, kind: str = "pid") -> int:
    return os.stat(process / "ns" / kind).st_ino
