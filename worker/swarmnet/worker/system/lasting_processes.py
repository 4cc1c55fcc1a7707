"""The cgroup of the helper processes that outlive a worker: tasks' shims and the holder of ESP in UDP."""

from contextlib import suppress
from pathlib import Path
from typing import Final

_ROOT: Final = Path("/sys/fs/cgroup")
_GROUP: Final = "swarmnet/shims"


def move_out_of_worker(pid: int) -> None:
    """Move a process out of the worker's cgroup (v2 only). The process is not affected if this fails.

    systemd would report it as a leftover process at each restart of the worker.
    """
    if (_ROOT / "cgroup.controllers").exists():
        with suppress(OSError):
            (_ROOT / _GROUP).mkdir(parents=True, exist_ok=True)
            (_ROOT / _GROUP / "cgroup.procs").write_text(str(pid))
