"""An interpreter that has imported the shim and waits: each task's shim is a fork of it.

    python -I -S -c "... fork_server.run()" ROOM

    worker ─┬─ fork server (knows nothing but its socket to the worker, and ends with it)
            └─ shim (the worker's own child, like one with an interpreter of its own)

So the start of a task costs a fork in place of an interpreter. A message is the shim's command line, each
word with a NUL after it, and the descriptors that it is to have from READY_FD on. The shim writes its pid to
READY_FD; if that ends without one, there is no shim and will be none.

The shim's command line takes the place of this one, since later workers know shims by theirs. ROOM makes this
one long enough for it.
"""

from __future__ import annotations

import _socket
import os

from swarmnet.host import libc
from swarmnet.worker.orchestrator.shim import (
    health,  # noqa: F401 - some shims need it, and its file may change
    shim,
)
from swarmnet.worker.orchestrator.shim.taskfiles import FILES_FD

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

READY_FD = 3
LOCK_FD = 4
TROUBLE_FD = 5
"""Where a shim writes what it has to say itself."""
SOCKET_FD = FILES_FD + 1
_CALLS = "capset mount prctl sethostname setns setrlimit signalfd syscall umount2 unshare"
"""What each shim calls in the C library: found here once, it is there in all of them."""
_DESCRIPTORS = SOCKET_FD - READY_FD
_INT_BYTES = 4
_ARGUMENTS_BEGIN, _ARGUMENTS_END = 45, 46
"""Fields of /proc/PID/stat, counted from the one after the name."""


def run() -> NoReturn:
    """Ends when the worker has gone."""
    shim.close_others(SOCKET_FD)
    os.chdir("/")
    begin, end = _command_line()
    for name in _CALLS.split():
        getattr(libc.libc, name)
    worker = _socket.socket(fileno=SOCKET_FD)
    while command := worker.recvmsg(end - begin, _socket.CMSG_SPACE(_DESCRIPTORS * _INT_BYTES))[0]:
        if libc.fork_sibling() == 0:
            worker.close()
            _be_shim(command, begin, end)
        os.closerange(READY_FD, SOCKET_FD)
    os._exit(0)


def _command_line() -> tuple[int, int]:
    """Where this process has it in memory."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    return int(fields[_ARGUMENTS_BEGIN]), int(fields[_ARGUMENTS_END])


def _be_shim(command: bytes, begin: int, end: int) -> NoReturn:
    for output in (1, 2):
        os.dup2(TROUBLE_FD, output)
    os.close(TROUBLE_FD)
    os.setsid()
    memory = os.open("/proc/self/mem", os.O_WRONLY)
    os.pwrite(memory, command.ljust(end - begin, b"\0"), begin)
    os.close(memory)
    os.write(READY_FD, str(os.getpid()).encode())
    directory = os.fsdecode(command.split(b"\0")[-4])
    shim.main(directory, READY_FD, LOCK_FD)
