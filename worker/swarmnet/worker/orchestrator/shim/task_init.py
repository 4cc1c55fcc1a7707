"""The init that runs as pid 1 of a task, unless the command itself does.

It is the host's static tini, the program behind `docker run --init`. A task can inspect and trace its pid 1,
so the init is executed like a command: it has the task's privileges, and none of the shim's memory.
"""

import errno
import os
import time

from swarmnet.worker.orchestrator.shim.task_mounts import open_read_only

_INITS = ("tini", "tini-static", "docker-init", "dumb-init", "catatonit", "s6-svscan", "my_init")
_S6_OVERLAY = ("/package/admin/s6-overlay", "/etc/s6/init")
"""The directories of s6-overlay 3 and of its earlier versions."""
_FLAGS, _PF_FORKNOEXEC = 6, 0x40
"""The flags in /proc/PID/stat, counting from the field after the name, and the one that exec clears."""
_START_TIMEOUT_S = 5.0
_POLL_S = 0.001


def open_program(path: str) -> int:
    """Open the init so that a task cannot change it through /proc/1/exe. Return -1 for an empty path."""
    return open_read_only(path) if path else -1


def is_init(program: str) -> bool:
    """Report whether a command is itself an init. Call this in the task's root."""
    if program == "/init":
        return any(map(os.path.isdir, _S6_OVERLAY))
    return program in ("/sbin/init", "/usr/sbin/init") or os.path.basename(program) in _INITS


def execute(init: int, path: str, arguments: list[str], environment: dict[str, str]) -> None:
    """Exec the init with the command `arguments`. Raise OSError if its program at `path` is not executable,
    which tini would report only in the task's log.
    """
    os.stat(path)
    if not os.path.isfile(path) or not os.access(path, os.X_OK, effective_ids=True):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    os.execve(init, ["init", "--", *arguments], environment)  # noqa: S606 - running it is the point


def wait_for_command(init: int) -> None:
    """Wait until the child `init` has started the command or exited. It could lose an earlier stop signal."""
    deadline = time.monotonic() + _START_TIMEOUT_S
    while not _has_command() and time.monotonic() < deadline:
        if os.waitid(os.P_PID, init, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return
        time.sleep(_POLL_S)


def _has_command() -> bool:
    try:
        with open("/proc/2/stat", "rb", buffering=0) as file:
            return not int(file.read().rpartition(b")")[2].split()[_FLAGS]) & _PF_FORKNOEXEC
    except OSError:
        return False
