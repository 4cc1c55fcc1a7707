"""A command inside of a task that somebody talks with: it has input, and a terminal if that is asked for.

    python -I -S -c "... exec_shim.run()" TASK_DIRECTORY INIT_PID SOCKET_FD

    worker ── exec_shim (the task's namespaces; tells how the command ended)
               └─ the command (of the task's pid namespace; the first of a session if it has a terminal)

What to run comes on the socket, since variables may be secret. What goes back is `+`, with the other end of
the terminal if there is one, or `-` and why there is nothing to talk with. Nobody sees what a command writes
that is left alone: `+` comes when it runs, then, and `-` also if there is no such program. Input, output and
terminal end with the command, and with the worker: this process keeps nothing of them.
"""

from __future__ import annotations

import _socket
import fcntl
import os
import struct
import sys

from swarmnet.worker.orchestrator.shim import exec_in_task, shim

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from typing import NoReturn
else:
    import _signal as signal

_TIOCSCTTY = 0x540E
_TIOCSWINSZ = 0x5414
_STDERR = 2
_NOWHERE = 126
_FOR_THE_COMMAND = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}
"""The first two cannot be ignored; without the third, nobody would know how the command ended."""


def run() -> NoReturn:
    """Ends with the command's exit status."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _FOR_THE_COMMAND)
    directory, init, number = sys.argv[1:]
    os.set_inheritable(int(number), False)
    worker = _socket.socket(fileno=int(number))
    try:
        asked = shim.decode(_read(worker))
        spec = _changed(shim.Spec(directory), asked)
        exec_in_task.enter(spec, init)
        terminal = _open_terminal(worker, spec, asked["terminal"][0]) if "terminal" in asked else -1
    except (OSError, ValueError, LookupError) as error:
        worker.send(b"-" + shim.reason(error).encode(errors="replace"))
        os._exit(_NOWHERE)
    alone = "alone" in asked
    if terminal < 0 and not alone:
        worker.send(b"+")
    trouble, errors = os.pipe() if alone else (-1, _STDERR)
    child = os.fork()
    if child == 0:
        _execute(spec, asked["argument"], terminal, errors)
    for early in signal.sigpending() & _FOR_THE_COMMAND:  # later ones reach it as one of the group
        os.kill(child, early)
    if alone:
        os.close(errors)
        with open(trouble, "rb") as file:  # it ends when the command runs
            said = file.read().rstrip()
        worker.send(b"-" + said if said else b"+")
    for ignored in _FOR_THE_COMMAND:
        signal.signal(ignored, signal.SIG_IGN)
    worker.close()
    for descriptor in {0, 1, 2, terminal} - {-1}:
        os.close(descriptor)
    os._exit(shim.exit_code(os.waitpid(child, 0)[1]))


def _read(worker: _socket.socket) -> bytes:
    parts = []
    while part := worker.recv(1 << 16):
        parts.append(part)
    return b"".join(parts)


def _changed(spec: shim.Spec, asked: dict[str, list[str]]) -> shim.Spec:
    """What the task's own command has, but for what is asked for."""
    spec.environment.update(dict(each.split("=", 1) for each in asked.get("variable", ())))
    if "user" in asked:
        spec.user = tuple(int(each) for each in asked["user"][0].split(":"))
        spec.groups = [int(each) for each in asked.get("group", ())]
    spec.workdir = asked.get("workdir", [spec.workdir])[0]
    if "terminal" in asked:
        spec.environment.setdefault("TERM", "xterm")
    return spec


def _open_terminal(worker: _socket.socket, spec: shim.Spec, size: str) -> int:
    """One of the task's own, so that its programs find it in /dev/pts; the worker gets the other end."""
    ours, theirs = os.openpty()
    rows, columns = map(int, size.split(":"))
    fcntl.ioctl(theirs, _TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
    os.fchown(theirs, spec.user[0], -1)
    passed = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", ours))
    worker.sendmsg([b"+"], [passed])
    os.close(ours)
    return theirs


def _execute(spec: shim.Spec, arguments: list[str], terminal: int, errors: int) -> NoReturn:
    if terminal >= 0:
        os.setsid()
        fcntl.ioctl(terminal, _TIOCSCTTY, 0)
        for number in range(3):
            os.dup2(terminal, number)
    if not os.path.isdir(spec.workdir):
        os.write(errors, f"{spec.workdir}: no such directory in the task\n".encode())
        os._exit(_NOWHERE)
    shim.execute(spec, arguments, errors)
