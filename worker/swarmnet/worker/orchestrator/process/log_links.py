"""The directory task-logs/, in which log shippers find the logs of process tasks (docs/log-shipping.md).

      SERVICE@SLOT@TASK_ID@NODE_ID@POSITION.log

Each file is a hard link to a segment of a task's log. The task's shim makes it, so shipping needs no worker.
The name identifies the lines at no cost per line, and a shipper needs no access to the tasks' other files.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.worker.orchestrator.task_spec import TaskSpec

KEPT_S: Final = 60.0
"""How long a link outlives its task's directory, so that a shipper also finds the log of a brief task."""
SWEEP_S: Final = 15.0
_FOLDER: Final = "task-logs"


def prepare(state_dir: Path, spec: TaskSpec) -> str:
    """Create the directory, and return the start of the paths of a task's links.

    Return "" for a command of `swarmnet run`, whose output is only for its caller.
    """
    if not spec.service_id:
        return ""
    (state_dir / _FOLDER).mkdir(mode=0o700, exist_ok=True)
    slot = spec.name.removeprefix(f"{spec.service}.")
    return str(state_dir / _FOLDER / f"{spec.service}@{slot}@{spec.task_id}@{spec.node_id}@")


def sweep(state_dir: Path, kept_s: float) -> None:
    """Delete the links whose segments were deleted at least `kept_s` ago. The next call retries failures."""
    with suppress(OSError):
        for link in (state_dir / _FOLDER).glob("*@*.log"):
            with suppress(OSError):
                status = link.stat()
                # Deleting a file's other name sets its ctime. The clock may have stepped back since.
                if status.st_nlink == 1 and abs(time.time() - status.st_ctime) >= kept_s:
                    link.unlink()
