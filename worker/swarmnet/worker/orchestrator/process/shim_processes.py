"""Tasks that live although their files are others now: a worker's state directory was moved, copied to
another disk, or put back from a backup.

The lock that says that such a task is alive is in files that are out of sight. Its shim is known by its
command line, which names the task's directory.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.worker.orchestrator.process.private import is_hosts_root

_SHIM: Final = "shim.run()"


def directory_of(pid: int) -> Path | None:
    """The path of the task's directory when this process began as its shim; None if it is no shim."""
    with suppress(OSError, ValueError):  # it has ended meanwhile
        command = Path("/proc", str(pid), "cmdline").read_text(errors="surrogateescape").split("\0")
        program = next((place for place, word in enumerate(command) if word.endswith(_SHIM)), None)
        if program is not None and is_hosts_root(str(pid)) and _is_of_this_host(pid):
            return Path(command[program + 1])
    return None


def _is_of_this_host(pid: int) -> bool:
    """Workers of hosts that are namespaces of one kernel may have directories of the same name."""
    return Path("/proc", str(pid), "ns/net").samefile("/proc/self/ns/net")


def by_directory() -> dict[Path, int]:
    """All of this host, by that directory: of this worker, and of others that may be here."""
    pids = (int(each.name) for each in Path("/proc").iterdir() if each.name.isdecimal())
    return {home: pid for pid in pids if (home := directory_of(pid)) is not None}
