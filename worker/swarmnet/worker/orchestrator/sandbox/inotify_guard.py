"""Ends a task that has used up root's inotify instances or watches, which the host's daemons need.

It is for tasks whose instances do not count as their own (counted_calls.py): those that began under
release 0.1.0, and all where the kernel is older than Linux 5.19. There the kernel counts them for the user.
Whether root has any left is seen by taking one. Only if it has none, the guard looks at what the tasks'
processes have open.

It is for programs that leak: it does not find an instance that a program hides, as in a socket's queue. And
it guards root's alone, because a worker without CAP_SYS_PTRACE cannot see what other users' processes have
open.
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

from swarmnet.host import libc
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory
from swarmnet.worker.orchestrator.sandbox import cgroups
from swarmnet.worker.threads import Threads

log = structlog.get_logger()

INSTANCES: Final = "instances"
WATCHES: Final = "watches"
_LOOK_S: Final = 10.0
_LIMITS: Final = Path("/proc/sys/fs/inotify")
_IN_DELETE_SELF: Final = 0x400
_SYS_KCMP: Final = {"x86_64": 312, "aarch64": 272}
_KCMP_FILE: Final = 0
_WITH_OWN: Final = 2
_ORDER: Final = {0: 0, 1: -1, 2: 1}
"""What kcmp(2) returns, as `sorted` has it."""

Descriptor = tuple[int, int]
"""A process, and the number that an open file has there."""


async def run(threads: Threads, state_dir: Path) -> None:
    """Never returns."""
    while True:
        await asyncio.sleep(_LOOK_S)
        try:
            await threads.run(_look, state_dir)
        except OSError as error:
            log.warning("cannot see whether a task uses up root's inotify", error=str(error))


def _look(state_dir: Path) -> None:
    if kind := used_up():
        relieve(state_dir, kind, int((_LIMITS / f"max_user_{kind}").read_text()))


def used_up() -> str:
    """What this process's user has none left of; empty if it has both."""
    try:
        instance = libc.check(libc.libc.inotify_init1(os.O_CLOEXEC), "inotify_init1")
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        os.close(os.open("/", os.O_PATH))  # fails, too, if it is this process that has too many files open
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


def relieve(state_dir: Path, kind: str, limit: int) -> None:
    """End the task that has more than half of what root may have, if there is one."""
    tasks = {each.task_id: each for each in taskdir.directories(state_dir)}
    held = {task_id: _held(cgroups.processes(task_id), kind) for task_id in tasks}
    if (task_id := greediest(held, limit)) is not None:
        why = f"it had {held[task_id]} of the {limit} inotify {kind} that root may have on this host"
        _end(tasks[task_id], why)


def greediest(held: Mapping[str, int], limit: int) -> str | None:
    """The task that has more than half of the limit: no two can."""
    return next((task_id for task_id, number in held.items() if 2 * number > limit), None)


def _held(pids: Iterable[int], kind: str) -> int:
    """How many these processes have; 0 if one ended meanwhile: the next look will tell."""
    with suppress(ProcessLookupError, FileNotFoundError):
        instances = _distinct(_open_instances(_users_of_roots(pids)))
        return len(instances) if kind == INSTANCES else sum(map(_watches, instances))
    return 0


def _users_of_roots(pids: Iterable[int]) -> list[int]:
    """The processes of a task whose instances are root's.

    They have one filter of system calls more than the task's init, which has the fewest. A second one is that
    of counted_calls.py.
    """
    processes = {pid: status for pid in pids if (status := _user_and_filters(pid)) is not None}
    fewest = min((filters for _, filters in processes.values()), default=0)
    return [pid for pid, (user, filters) in processes.items() if user == 0 and filters - fewest < _WITH_OWN]


def _user_and_filters(pid: int) -> tuple[int, int] | None:
    """None if it has ended."""
    with suppress(OSError):
        lines = Path("/proc", str(pid), "status").read_bytes().split(b"\n")
        fields = dict(line.split(b":", 1) for line in lines if line)
        return int(fields[b"Uid"].split()[1]), int(fields.get(b"Seccomp_filters", 0))  # since Linux 5.9
    return None


def _open_instances(pids: Iterable[int]) -> Iterator[Descriptor]:
    for pid in pids:
        with suppress(OSError):  # it has ended meanwhile
            for descriptor in Path("/proc", str(pid), "fd").iterdir():
                if os.readlink(descriptor) == "anon_inode:inotify":
                    yield pid, int(descriptor.name)


def _distinct(descriptors: Iterable[Descriptor]) -> list[Descriptor]:
    """One for each open file: a process shares its own with those that it forks."""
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


def _end(task: TaskDirectory, why: str) -> None:
    """Kills its first process, and so all others; its shim reports the end."""
    first = task.status().init
    with suppress(ProcessLookupError):
        pidfd = libc.pidfd_open(first)
        try:
            if first in cgroups.processes(task.task_id):  # else the number is another process's by now
                task.give_up(why)
                libc.pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)
