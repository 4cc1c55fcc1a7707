"""A watchdog that kills a task which exhausts root's inotify instances or watches, needed by host daemons.

It covers tasks without per-task accounting (seccomp_notify.py): those started by 0.1.0, and all tasks
on kernels before Linux 5.19. The watchdog tests for exhaustion by creating an instance and a watch, and
inspects the tasks' descriptors only if that fails.

It catches leaks, not attacks: it misses an instance that a program hides, for example in a socket's queue. It
protects only root, because a worker without CAP_SYS_PTRACE cannot list other users' descriptors.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cmp_to_key
from pathlib import Path
from typing import Final

import structlog

from swarmnet.host.system import libc
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory
from swarmnet.worker.orchestrator.sandbox import cgroups
from swarmnet.worker.threads import Threads

log = structlog.get_logger()

INSTANCES: Final = "instances"
WATCHES: Final = "watches"
_INTERVAL_S: Final = 10.0
_LIMITS: Final = Path("/proc/sys/fs/inotify")
_IN_DELETE_SELF: Final = 0x400
_SYS_KCMP: Final = {"x86_64": 312, "aarch64": 272}
_KCMP_FILE: Final = 0
_FILTERS_IF_ACCOUNTED: Final = 2
_ORDER: Final = {0: 0, 1: -1, 2: 1}
"""The results of kcmp(2), mapped to those of a comparison function."""

Descriptor = tuple[int, int]
"""A pid and a file descriptor number in that process."""


async def run(threads: Threads, state_dir: Path) -> None:
    """Periodically kill any task that exhausts root's inotify instances or watches, until cancelled."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        try:
            await threads.run(_check, state_dir)
        except OSError as error:
            log.warning("failed to check inotify usage of tasks", error=str(error))


def _check(state_dir: Path) -> None:
    if kind := exhausted_resource():
        kill_offender(state_dir, kind, int((_LIMITS / f"max_user_{kind}").read_text()))


def exhausted_resource() -> str:
    """Return INSTANCES or WATCHES if the current user has run out of them, and otherwise an empty string."""
    try:
        instance = libc.check(libc.libc.inotify_init1(os.O_CLOEXEC), "inotify_init1")
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        os.close(os.open("/", os.O_PATH))  # raises if EMFILE meant this process's own descriptor limit
        return INSTANCES
    try:
        libc.check(libc.libc.inotify_add_watch(instance, b"/", _IN_DELETE_SELF), "inotify_add_watch")
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return WATCHES
    finally:
        os.close(instance)
    return ""


def kill_offender(state_dir: Path, kind: str, limit: int) -> None:
    """Kill the task, if any, that holds more than half of root's `limit` of inotify instances or watches."""
    tasks = {each.task_id: each for each in taskdir.directories(state_dir)}
    held = {task_id: _count_held(cgroups.processes(task_id), kind) for task_id in tasks}
    if (task_id := find_offender(held, limit)) is not None:
        reason = f"it had {held[task_id]} of the {limit} inotify {kind} that root may have on this host"
        _kill(tasks[task_id], reason)


def find_offender(held: Mapping[str, int], limit: int) -> str | None:
    """Return the id of the task that holds more than half of `limit`, or None."""
    return next((task_id for task_id, number in held.items() if 2 * number > limit), None)


def _count_held(pids: Iterable[int], kind: str) -> int:
    """Count the processes' inotify instances or watches. Return 0 if a process exits during the count."""
    with suppress(ProcessLookupError, FileNotFoundError):
        instances = _distinct(_open_instances(_charged_to_root(pids)))
        return len(instances) if kind == INSTANCES else sum(map(_watches, instances))
    return 0


def _charged_to_root(pids: Iterable[int]) -> list[int]:
    """Return those of a task's processes whose inotify instances are charged to root.

    These run as root with at most one seccomp filter more than init, which has the fewest. A second extra
    filter is the one from seccomp_notify.py.
    """
    processes = {pid: status for pid in pids if (status := _user_and_filters(pid)) is not None}
    fewest = min((filters for _, filters in processes.values()), default=0)
    return [
        pid
        for pid, (user, filters) in processes.items()
        if user == 0 and filters - fewest < _FILTERS_IF_ACCOUNTED
    ]


def _user_and_filters(pid: int) -> tuple[int, int] | None:
    """Return a process's effective uid and its number of seccomp filters, or None if it has exited."""
    with suppress(OSError):
        lines = Path("/proc", str(pid), "status").read_bytes().split(b"\n")
        fields = dict(line.split(b":", 1) for line in lines if line)
        return int(fields[b"Uid"].split()[1]), int(fields.get(b"Seccomp_filters", 0))  # since Linux 5.9
    return None


def _open_instances(pids: Iterable[int]) -> Iterator[Descriptor]:
    for pid in pids:
        with suppress(OSError):  # the process has exited
            for descriptor in Path("/proc", str(pid), "fd").iterdir():
                if os.readlink(descriptor) == "anon_inode:inotify":
                    yield pid, int(descriptor.name)


def _distinct(descriptors: Iterable[Descriptor]) -> list[Descriptor]:
    """Return one descriptor per open file. Forked processes share open files with their parent."""
    distinct: list[Descriptor] = []
    for descriptor in sorted(descriptors, key=cmp_to_key(_compare)):
        if not distinct or _compare(distinct[-1], descriptor):
            distinct.append(descriptor)
    return distinct


def _compare(one: Descriptor, other: Descriptor) -> int:
    number = _SYS_KCMP.get(os.uname().machine, -1)
    result = libc.libc.syscall(number, one[0], other[0], _KCMP_FILE, one[1], other[1])
    return _ORDER[libc.check(result, "kcmp")]


def _watches(instance: Descriptor) -> int:
    pid, descriptor = instance
    return Path(f"/proc/{pid}/fdinfo/{descriptor}").read_bytes().count(b"inotify wd:")


def _kill(task: TaskDirectory, reason: str) -> None:
    """Record the reason and kill the task's init, which kills all its processes."""
    init = task.status().init
    with suppress(ProcessLookupError):
        pidfd = libc.pidfd_open(init)
        try:
            if init in cgroups.processes(task.task_id):  # otherwise the pid has been reused
                task.record_kill_reason(reason)
                libc.pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)
