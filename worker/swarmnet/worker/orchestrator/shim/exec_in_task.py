"""A command inside of a task, for `swarmnet exec`: with the task's files, names, network and limits, and free
to do no more than the task's own command.

    python -I -S -c "... exec_in_task.run()" TASK_DIRECTORY INIT_PID COMMAND [ARG...]

As the shim it imports little, and nothing any more once it is among the task's files.
"""

from __future__ import annotations

import errno
import os
import sys

from swarmnet.worker.orchestrator.sandbox import counted_calls
from swarmnet.worker.orchestrator.shim import shim

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

_NAMESPACES = ("pid", "net", "ipc", "uts", "mnt")
"""The files come last."""
_STDERR = 2


def run() -> NoReturn:
    """Ends with the command's exit status."""
    directory, init, *command = sys.argv[1:]
    spec = shim.Spec(directory)
    try:
        enter(spec, init)
    except OSError as error:
        os.write(_STDERR, f"{shim.reason(error)}\n".encode(errors="replace"))
        os._exit(1)
    child = os.fork()
    if child == 0:
        shim.execute(spec, command, _STDERR)
    os._exit(shim.exit_code(os.waitpid(child, 0)[1]))


def enter(spec: shim.Spec, init: str) -> None:
    """Goes where the task's first process is. Only children are in its pid namespace."""
    shim.take_limits(spec)
    if spec.handed_over:
        spec.door = counted_calls.door(spec.directory)
    with open(f"{spec.directory}/status", "rb") as file:
        keeper = shim.decode(file.read())["pid"][0]
    opened = counted_calls.namespaces(spec.directory, init, _NAMESPACES)
    with open(f"/proc/{init}/stat", "rb") as file:
        parent = file.read().rpartition(b")")[2].split()[1]
    if parent != keeper.encode():
        raise ProcessLookupError(errno.ESRCH, "the task has ended")  # its number is another process's by now
    for each in opened:
        shim.enter_namespace(each)
