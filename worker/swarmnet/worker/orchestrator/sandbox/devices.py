"""The standard devices of a task, and the standard streams that lead to one."""

import os
import stat

from swarmnet.host.system.libc import memfd_create

DEVICES = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0)}
"""The major and minor numbers of the character devices in every task's /dev."""
_NAMES = {os.makedev(*numbers): name for name, numbers in DEVICES.items()}


def name_of(status: os.stat_result) -> str:
    """Return the name of a standard device, or "" for any other file."""
    return _NAMES.get(status.st_rdev, "") if stat.S_ISCHR(status.st_mode) else ""


def replace_null(*descriptors: int) -> None:
    """Give those descriptors that lead to the host's /dev/null the task's own. Call this in the task's root.

    A task could otherwise change the host's device through /proc/self/fd.
    """
    for descriptor in descriptors:
        if name_of(os.fstat(descriptor)) == "null":
            own = _open_null()
            os.dup2(own, descriptor)
            os.close(own)


def _open_null() -> int:
    """Open the task's /dev/null. If one of its mounts covers that, return an empty file in memory."""
    try:
        if name_of(os.lstat("/dev/null")) == "null":
            return os.open("/dev/null", os.O_RDWR | os.O_NOFOLLOW | os.O_NOCTTY)
    except OSError:
        pass
    return memfd_create("null")
