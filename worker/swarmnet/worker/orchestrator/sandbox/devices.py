"""The standard devices of a task, and the standard streams that lead to one."""

from __future__ import annotations

import os
import stat

from swarmnet.host.system.libc import memfd_create

DEVICES = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0)}
"""The major and minor numbers of the character devices in every task's /dev."""


def name_of(status: os.stat_result) -> str:
    """Return the name of a standard device, or "" for any other file."""
    numbers = os.major(status.st_rdev), os.minor(status.st_rdev)
    names = (name for name, each in DEVICES.items() if each == numbers)
    return next(names, "") if stat.S_ISCHR(status.st_mode) else ""


def take_over_streams(user: int) -> None:
    """Make the standard streams the task's own. Call this as root, in the task's root.

    Through /proc/self/fd, a task could change the host's /dev/null. And only a pipe's owner can open it as
    /dev/stdout.
    """
    for descriptor in (0, 1, 2):
        status = os.fstat(descriptor)
        if name_of(status) == "null":
            own = _open_null()
            os.dup2(own, descriptor)
            os.close(own)
        elif user and stat.S_ISFIFO(status.st_mode):
            os.fchown(descriptor, user, -1)


def _open_null() -> int:
    """Open the task's /dev/null. If one of its mounts covers that, return an empty file in memory."""
    try:
        if name_of(os.lstat("/dev/null")) == "null":
            return os.open("/dev/null", os.O_RDWR | os.O_NOFOLLOW | os.O_NOCTTY)
    except OSError:
        pass
    return memfd_create("null")
