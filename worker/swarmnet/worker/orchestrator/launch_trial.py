"""A program that takes the steps which every process task's start needs, whatever its image and spec."""

import errno
import os
import sys

from swarmnet.host.system import libc
from swarmnet.worker.orchestrator.sandbox import rootfs
from swarmnet.worker.orchestrator.shim import shim  # noqa: F401 - loading it is the first step

_NAMESPACES = (
    libc.CLONE_NEWPID | libc.CLONE_NEWNS | libc.CLONE_NEWUTS | libc.CLONE_NEWIPC | libc.CLONE_NEWCGROUP
)


def run() -> None:
    """Exit with 0, or with the failed step on stderr."""
    step = "create namespaces"
    try:
        libc.unshare(_NAMESPACES | libc.CLONE_NEWNET)
        step = "change mounts"
        rootfs.make_mounts_private()
        step = "call mount_setattr, which needs Linux 5.12"
        rootfs.make_root_read_only()
        step = "fork"
        if os.fork() == 0:
            os._exit(0)
        os.wait()
    except OSError as error:
        is_limit = error.errno == errno.ENOSPC
        cause = "a limit in /proc/sys/user is reached" if is_limit else os.strerror(error.errno or 0)
        sys.exit(f"cannot {step}: {cause}")
