"""The fork server: an idle interpreter with the shim imported, from which each task's shim is forked.

      python -I -S -c "... fork_server.run()" PADDING

      worker ─┬─ fork server (holds only its socket to the worker, and exits when that closes)
              └─ shim (a direct child of the worker, like a shim with its own interpreter)

Starting a task thus costs a fork instead of an interpreter start. A request is the shim's command line, with
a NUL after each argument, and carries the descriptors from READY_FD on. The shim writes its pid to READY_FD;
EOF without a pid means that no shim was started.

The shim overwrites the server's command line with its own, because later workers identify shims by it.
PADDING reserves the space.
"""

import _socket
import os

from swarmnet.host.system import libc
from swarmnet.worker.orchestrator.shim import (
    health,  # noqa: F401 - preloaded, as an upgrade may replace its file
    shim,
)
from swarmnet.worker.orchestrator.shim.task_mounts import FILES_FD

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

READY_FD = 3
LOCK_FD = 4
ERROR_LOG_FD = 5
"""The descriptor that becomes the shim's own stdout and stderr."""
SOCKET_FD = FILES_FD + 1
_CALLS = "capset memfd_create mount prctl sethostname setns setrlimit signalfd syscall umount2 unshare"
"""The C library functions that every shim calls. The server resolves them once for all its forks."""
_DESCRIPTORS = SOCKET_FD - READY_FD
_INT_BYTES = 4
_ARGUMENTS_BEGIN, _ARGUMENTS_END = 45, 46
"""The fields arg_start and arg_end of /proc/PID/stat, counting from the field after the name."""


def run() -> NoReturn:
    """Run the fork server: fork a task's shim for each request, until the worker closes the socket."""
    shim.close_above(SOCKET_FD)
    os.chdir("/")
    begin, end = _command_line()
    for name in _CALLS.split():
        getattr(libc.libc, name)
    worker = _socket.socket(fileno=SOCKET_FD)
    while (request := worker.recvmsg(end - begin, _socket.CMSG_SPACE(_DESCRIPTORS * _INT_BYTES)))[0]:
        command, ((_, _, numbers),), _, _ = request
        received = memoryview(numbers).cast("i").tolist()
        if libc.fork_sibling() == 0:
            worker.close()
            _renumber(received)
            _become_shim(command, begin, end)
        for each in received:
            os.close(each)
    os._exit(0)


def _renumber(received: list[int]) -> None:
    """Move the descriptors to READY_FD and the following numbers, which a library may have taken."""
    # The kernel assigns ascending numbers, so no move overwrites a descriptor that has yet to move.
    for wanted, actual in enumerate(received, READY_FD):
        os.dup2(actual, wanted)
    shim.close_above(READY_FD + len(received) - 1)


def _command_line() -> tuple[int, int]:
    """Return the start and end addresses of this process's command line."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    return int(fields[_ARGUMENTS_BEGIN]), int(fields[_ARGUMENTS_END])


def _become_shim(command: bytes, begin: int, end: int) -> NoReturn:
    for output in (1, 2):
        os.dup2(ERROR_LOG_FD, output)
    os.close(ERROR_LOG_FD)
    os.setsid()
    memory = os.open("/proc/self/mem", os.O_WRONLY)
    os.pwrite(memory, command.ljust(end - begin, b"\0"), begin)
    os.close(memory)
    try:  # noqa: SIM105 - contextlib would add to every shim's memory
        os.write(READY_FD, str(os.getpid()).encode())
    except BrokenPipeError:  # the worker died, and the next one adopts the task
        pass
    directory = os.fsdecode(command.split(b"\0")[-4])
    shim.main(directory, READY_FD, LOCK_FD)
