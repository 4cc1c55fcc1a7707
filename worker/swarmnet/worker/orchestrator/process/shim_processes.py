"""Lookup of running shims by their command lines, which name their task directories.

A task's lock file normally shows that it is alive. That fails if the worker's state directory was moved,
copied to another disk or restored from a backup, because the shim then locks a different file.
"""

import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.host.system.stalls import runnable_threads
from swarmnet.worker.orchestrator.process.private import is_host_root_process

_SHIM: Final = "shim.run()"
_PF_EXITING: Final = 0x4
_PARENT, _FLAGS, _THREADS, _PENDING, _EXIT_CODE = 1, 6, 17, 28, 49
"""Fields of /proc/PID/stat, counting from the state."""


def directory_of(pid: int) -> Path | None:
    """Return the task directory on a shim's command line, or None if the process is not a shim."""
    with suppress(OSError, ValueError):  # the process has exited
        command = Path("/proc", str(pid), "cmdline").read_text(errors="surrogateescape").split("\0")
        program = next((place for place, word in enumerate(command) if word.endswith(_SHIM)), None)
        if program is not None and is_host_root_process(str(pid)) and _is_on_this_host(pid):
            return Path(command[program + 1])
    return None


def _is_on_this_host(pid: int) -> bool:
    """Report whether a process is in the worker's network namespace. Hosts that are namespaces on one kernel
    may use the same directory names.
    """
    return Path("/proc", str(pid), "ns/net").samefile("/proc/self/ns/net")


def is_exiting(pid: int) -> bool:
    """Report whether a process is in the middle of its exit, where a keeper waits for its pid namespace."""
    with suppress(OSError, IndexError):  # the process has exited
        stat = _stat(pid)
        return stat[0] != b"Z" and bool(int(stat[_FLAGS]) & _PF_EXITING)
    return False


def is_dying(pid: int) -> bool:
    """Report whether a process is ending but still has a thread, unless its end only waits for a CPU."""
    with suppress(OSError, IndexError):
        stat = _stat(pid)
        is_ending = int(stat[_THREADS]) > 1 if stat[0] == b"Z" else _is_killed(stat)
        return is_ending and not any(_is_killed(_stat(thread)) for thread in runnable_threads(pid))
    return False


def _is_killed(stat: list[bytes]) -> bool:
    return bool(int(stat[_FLAGS]) & _PF_EXITING or int(stat[_PENDING]) & 1 << (signal.SIGKILL - 1))


def parent_of(pid: int) -> int:
    with suppress(OSError, IndexError):
        return int(_stat(pid)[_PARENT])
    return 0


def wait_status(pid: int) -> int | None:
    """Return a zombie's wait status, or None for a live process. Raise OSError if it has been reaped."""
    stat = _stat(pid)
    return int(stat[_EXIT_CODE]) if stat[0] in (b"Z", b"X") else None


def _stat(pid: int) -> list[bytes]:
    return Path("/proc", str(pid), "stat").read_bytes().rpartition(b")")[2].split()


def by_directory() -> dict[Path, int]:
    """Return the pids of all shims on this host by task directory, including those of other workers."""
    pids = (int(each.name) for each in Path("/proc").iterdir() if each.name.isdecimal())
    return {home: pid for pid in pids if (home := directory_of(pid)) is not None}
