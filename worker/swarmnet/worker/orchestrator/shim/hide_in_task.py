"""Hides directories from a task that runs already, as its start would have.

python -I -S -c "... hide_in_task.run()" TASK_DIRECTORY INIT_PID DIRECTORY...
"""

from __future__ import annotations

import os
import sys

from swarmnet.worker.orchestrator.sandbox import rootfs
from swarmnet.worker.orchestrator.shim import exec_in_task, shim


def run() -> None:
    """Leaves alone what is another directory in the task, such as one of its mounts."""
    directory, init, *paths = sys.argv[1:]
    of_host = {path: _identity(path) for path in paths}
    try:
        exec_in_task.enter(shim.Spec(directory), init)
        rootfs.hide(path for path in paths if _identity(path) == of_host[path])
    except OSError as error:
        sys.exit(shim.reason(error))


def _identity(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino
