"""The subprocess that masks host directories in a task that is already running.

python -I -S -c "... hide_in_task.run()" TASK_DIRECTORY INIT_PID DIRECTORY...
"""

import os
import sys

from swarmnet.worker.orchestrator.sandbox import rootfs
from swarmnet.worker.orchestrator.shim import exec_in_task, shim


def run() -> None:
    """Mask each directory in the task, unless the task has something else, such as a mount, at its path."""
    directory, init, *paths = sys.argv[1:]
    of_host = {path: _identity(path) for path in paths}
    try:
        exec_in_task.enter(shim.Spec(directory), init)
        rootfs.hide(path for path in paths if _identity(path) == of_host[path])
    except OSError as error:
        sys.exit(shim.describe_error(error))


def _identity(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino
