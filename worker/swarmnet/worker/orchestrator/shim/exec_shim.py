"""The subprocess that runs an interactive command in a task, with stdin and optionally a terminal.

      python -I -S -c "... exec_shim.run()" TASK_DIRECTORY INIT_PID SOCKET_FD

      worker ── exec_shim (in the task's namespaces; exits with the command's status)
                 └─ the command (in the task's pid namespace; a session leader if it has a terminal)

The request arrives on the socket, because variables may be secret. The reply is `+`, with the terminal's
master descriptor if there is one, or `-` and an error message. The output of a detached command (request key
`alone`) is discarded, so its reply waits for the exec and also reports a missing program. This process closes
its copies of the standard streams and the terminal, so they end with the command or the worker.
"""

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
_CANNOT_START = 126
_COMMAND_SIGNALS = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}
"""The signals that this process leaves to the command. SIGCHLD is excluded because ignoring it would lose the
command's exit status.
"""


def run() -> NoReturn:
    """Run the command that the worker requests inside a running task, and exit with its exit status."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _COMMAND_SIGNALS)
    directory, init, number = sys.argv[1:]
    os.set_inheritable(int(number), False)
    worker = _socket.socket(fileno=int(number))
    try:
        request = shim.decode(_read(worker))
        spec = _apply_request(shim.Spec(directory), request)
        exec_in_task.enter(spec, init)
        terminal = _open_terminal(worker, spec, request["terminal"][0]) if "terminal" in request else -1
    except (OSError, ValueError, LookupError) as error:
        worker.send(b"-" + shim.describe_error(error).encode(errors="replace"))
        os._exit(_CANNOT_START)
    detached = "alone" in request
    if terminal < 0 and not detached:
        worker.send(b"+")
    error_pipe, errors = os.pipe() if detached else (-1, _STDERR)
    child = os.fork()
    if child == 0:
        _execute(spec, request["argument"], terminal, errors)
    # later signals reach the command through the process group
    for early in signal.sigpending() & _COMMAND_SIGNALS:
        os.kill(child, early)
    if detached:
        os.close(errors)
        with open(error_pipe, "rb") as file:  # EOF once the exec has succeeded
            message = file.read().rstrip()
        worker.send(b"-" + message if message else b"+")
    for ignored in _COMMAND_SIGNALS:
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


def _apply_request(spec: shim.Spec, request: dict[str, list[str]]) -> shim.Spec:
    """Apply the request's user, variables and working directory to the task's spec, and return the spec."""
    spec.environment.update(dict(each.split("=", 1) for each in request.get("variable", ())))
    if "user" in request:
        spec.user = tuple(int(each) for each in request["user"][0].split(":"))
        spec.groups = [int(each) for each in request.get("group", ())]
    spec.workdir = request.get("workdir", [spec.workdir])[0]
    if "terminal" in request:
        spec.environment.setdefault("TERM", "xterm")
    return spec


def _open_terminal(worker: _socket.socket, spec: shim.Spec, size: str) -> int:
    """Open a pseudoterminal in the task's /dev/pts, send its master to the worker and return its slave."""
    master, slave = os.openpty()
    rows, columns = map(int, size.split(":"))
    fcntl.ioctl(slave, _TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
    os.fchown(slave, spec.user[0], -1)
    passed = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", master))
    worker.sendmsg([b"+"], [passed])
    os.close(master)
    return slave


def _execute(spec: shim.Spec, arguments: list[str], terminal: int, errors: int) -> NoReturn:
    if terminal >= 0:
        os.setsid()
        fcntl.ioctl(terminal, _TIOCSCTTY, 0)
        for number in range(3):
            os.dup2(terminal, number)
    if not os.path.isdir(spec.workdir):
        os.write(errors, f"{spec.workdir}: no such directory in the task\n".encode())
        os._exit(_CANNOT_START)
    shim.execute(spec, arguments, errors)
