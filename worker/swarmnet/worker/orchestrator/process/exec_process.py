"""The worker's side of `exec` in a process task, for interactive and non-interactive commands."""

import asyncio
import fcntl
import os
import signal
import socket
import struct
import termios
from array import array
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, TerminalSize
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition
from swarmnet.core.limits import EXECUTION_BYTES, EXECUTION_TIMEOUT_S
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.orchestrator.images.images import user_in
from swarmnet.worker.orchestrator.process.launch_fields import check_environment, check_strings
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.process.shims import readable
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory
from swarmnet.worker.orchestrator.shim import shim

Emit = Callable[[ExecOutput], Awaitable[None]]
"""A callback that forwards a command's output, and returns when the receiver is ready for more."""
_CHUNK_BYTES: Final = 32 * 1024
_LINGER_S: Final = 0.1
"""How long to keep reading after the command exits, for output still buffered in its terminal. A background
process may keep the output open forever, so waiting for EOF is not enough.
"""
_DEFAULT_SIZE: Final = TerminalSize(rows=24, columns=80)


class ExecProcess:
    """An interactive command that runs in a process task.

    `outputs` maps ExecOutput field names to descriptors. `stdin` is -1 if the command has no input. With a
    terminal, both use the terminal's master descriptor.
    """

    def __init__(
        self, process: asyncio.subprocess.Process, outputs: Mapping[str, int], stdin: int, *, terminal: bool
    ) -> None:
        self._process = process
        self._outputs = outputs
        self._stdin = stdin
        self._has_terminal = terminal
        for each in self._descriptors():
            os.set_blocking(each, False)

    async def run(self, emit: Emit) -> int:
        """Pass the command's output to `emit` until the command exits, then return its exit status."""
        ended = asyncio.ensure_future(self._process.wait())
        await asyncio.gather(*(_copy(each, kind, ended, emit) for kind, each in self._outputs.items()))
        code = await ended
        return code if code >= 0 else 128 - code

    async def take(self, message: ExecInput) -> None:
        """Handle one client message: input, end of input, resize or signal. Block while stdin is full."""
        kind = message.WhichOneof("message")
        if kind == "data" and self._stdin >= 0:
            await _write(self._stdin, message.data)
        elif kind == "end":
            self._end_input()
        elif kind == "size" and self._has_terminal:
            fcntl.ioctl(self._outputs["out"], termios.TIOCSWINSZ, _pack_winsize(message.size))
        elif kind == "signal" and message.signal in signal.valid_signals():
            with suppress(ProcessLookupError):
                if self._process.returncode is None:
                    os.killpg(self._process.pid, message.signal)

    def leave(self) -> bool:
        """Handle the client's disconnect by closing stdin. Report whether the command keeps running, which is
        not the case if it has a terminal, because the terminal hangs up.
        """
        self._end_input()
        return not self._has_terminal

    async def close(self) -> None:
        """Close the command's descriptors. No other call on this object may be in progress."""
        for each in self._descriptors():
            os.close(each)

    def _end_input(self) -> None:
        if not self._has_terminal and self._stdin >= 0:
            os.close(self._stdin)
            self._stdin = -1

    def _descriptors(self) -> set[int]:
        return {*self._outputs.values(), self._stdin} - {-1}


async def start(task: TaskDirectory, spec: ExecSpec) -> ExecProcess:
    """Start an interactive command in a task.

    Raise FailedPrecondition if the task is not running or the command cannot start, and InvalidArgument for
    an unknown user.
    """
    init, request = init_pid_of(task), shim.encode(_fields(task, spec))
    with ExitStack() as ours:
        with ExitStack() as theirs:
            local, remote = socket.socketpair()
            ours.enter_context(local)
            theirs.enter_context(remote)
            ends = {"out": -1, "err": -1, "in": -1}
            stdio = dict.fromkeys(ends, asyncio.subprocess.DEVNULL)
            for name in () if spec.tty or spec.detach else ("out", "err", "in")[: 2 + spec.stdin]:
                ends[name], stdio[name] = _pipe(ours, theirs, to_program=name == "in")
            process = await asyncio.create_subprocess_exec(
                *(
                    *program("swarmnet.worker.orchestrator.shim.exec_shim"),
                    str(task.path),
                    str(init),
                    str(remote.fileno()),
                ),
                stdin=stdio["in"],
                stdout=stdio["out"],
                stderr=stdio["err"],
                pass_fds=(remote.fileno(),),
                start_new_session=True,
            )
        try:
            terminal = await _send_request(local, request)
        except BaseException:
            with suppress(ProcessLookupError):
                process.kill()
            raise
        local.close()
        ours.pop_all()
    if terminal >= 0:
        return ExecProcess(process, {"out": terminal}, terminal if spec.stdin else -1, terminal=True)
    outputs = {name: ends[name] for name in ("out", "err") if ends[name] >= 0}
    return ExecProcess(process, outputs, ends["in"], terminal=False)


def _fields(task: TaskDirectory, spec: ExecSpec) -> Iterator[tuple[str, str]]:
    """Yield the fields of the request that exec_shim.py reads."""
    yield from (("argument", each) for each in check_strings("command", spec.command))
    yield from (("variable", each) for each in check_environment(spec.env))
    if spec.workdir:
        yield "workdir", check_strings("working directory", [spec.workdir])[0]
    if spec.user:
        user = user_in(task.saved_spec().root, spec.user)
        yield "user", f"{user.uid}:{user.gid}"
        yield from (("group", str(each)) for each in user.groups)
    if spec.detach:
        yield "alone", ""
    if spec.tty:
        size = spec.size if spec.size.rows and spec.size.columns else _DEFAULT_SIZE
        yield "terminal", f"{min(size.rows, 0xFFFF)}:{min(size.columns, 0xFFFF)}"


def _pipe(ours: ExitStack, theirs: ExitStack, *, to_program: bool) -> tuple[int, int]:
    """Create a pipe and return the worker's end and the command's end."""
    reading, writing = os.pipe()
    local, remote = (writing, reading) if to_program else (reading, writing)
    ours.callback(os.close, local)
    theirs.callback(os.close, remote)
    return local, remote


async def _send_request(to: socket.socket, request: bytes) -> int:
    """Send the request to the exec shim. Return the terminal's master descriptor, or -1 if there is none."""
    to.setblocking(False)
    try:
        async with asyncio.timeout(EXECUTION_TIMEOUT_S):
            with suppress(ConnectionError):  # the shim sent an error or has exited
                await asyncio.get_running_loop().sock_sendall(to, request)
                to.shutdown(socket.SHUT_WR)
            await readable(to.fileno())
    except TimeoutError:
        raise DeadlineExceeded(f"the command did not start within {EXECUTION_TIMEOUT_S:g} s") from None
    reply, terminals = _receive(to)
    if reply[:1] != b"+":
        raise FailedPrecondition(reply[1:].decode(errors="replace") or "the command was killed as it started")
    return terminals[0] if terminals else -1


def _receive(to: socket.socket) -> tuple[bytes, array[int]]:
    """Receive the exec shim's reply and its descriptors, with close-on-exec set.

    `socket.recv_fds` does not set that flag, so every task started later would inherit the descriptors.
    """
    terminals = array("i")
    reply, passed, _, _ = to.recvmsg(4096, socket.CMSG_LEN(terminals.itemsize), socket.MSG_CMSG_CLOEXEC)
    for _, _, data in passed:
        terminals.frombytes(data)
    return reply, terminals


async def _copy(descriptor: int, kind: str, ended: asyncio.Future[int], emit: Emit) -> None:
    while True:
        exited = ended.done()
        try:
            data = os.read(descriptor, _CHUNK_BYTES)
        except BlockingIOError:
            if not await _until_readable(descriptor, ended) and exited:
                return
            continue
        except OSError:  # EIO: the last process has closed the terminal
            return
        if not data:
            return
        await emit(ExecOutput(out=data) if kind == "out" else ExecOutput(err=data))


async def _until_readable(descriptor: int, ended: asyncio.Future[int]) -> bool:
    """Wait for output. Return False if the command exits first, or if it has already exited and nothing
    arrives within _LINGER_S.
    """
    reading = asyncio.ensure_future(readable(descriptor))
    others = () if ended.done() else (ended,)
    try:
        await asyncio.wait(
            (reading, *others), timeout=None if others else _LINGER_S, return_when=asyncio.FIRST_COMPLETED
        )
        return reading.done()
    finally:
        await cancel_and_wait(reading)


async def _write(descriptor: int, data: bytes) -> None:
    """Write all of `data`, or stop silently if the command has closed its input."""
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(descriptor, rest) :]
        except BlockingIOError:
            await _writable(descriptor)
        except OSError:
            return


async def _writable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    ready = loop.create_future()
    loop.add_writer(descriptor, lambda: None if ready.done() else ready.set_result(None))
    try:
        await ready
    finally:
        loop.remove_writer(descriptor)


def _pack_winsize(size: TerminalSize) -> bytes:
    return struct.pack("HHHH", min(size.rows, 0xFFFF), min(size.columns, 0xFFFF), 0, 0)


async def run_to_completion(task: TaskDirectory, command: Sequence[str]) -> dispatcher.Execution:
    """Run a command in a task to completion, and return its exit status and output.

    Raise FailedPrecondition if the task is not running. Kill the command and raise DeadlineExceeded if it
    runs too long.
    """
    process = await asyncio.create_subprocess_exec(
        *(
            *program("swarmnet.worker.orchestrator.shim.exec_in_task"),
            str(task.path),
            str(init_pid_of(task)),
            *command,
        ),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    execution = dispatcher.Execution()
    try:
        async with asyncio.timeout(EXECUTION_TIMEOUT_S):
            written = await asyncio.gather(_read(process.stdout), _read(process.stderr))
            execution.exit_code = await process.wait()
    except TimeoutError:
        raise timeout_error() from None
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # also kills its background processes
    (execution.out, truncated), (execution.err, err_truncated) = written
    execution.truncated = truncated or err_truncated
    return execution


def init_pid_of(task: TaskDirectory) -> int:
    """Return the host pid of the task's init. Raise FailedPrecondition if the task is not running."""
    status = task.status()
    if not status.init or not task.is_alive():
        raise FailedPrecondition(
            "the task is not running", hint="Run `swarmnet service ps` to list running tasks."
        )
    return status.init


def timeout_error() -> DeadlineExceeded:
    return DeadlineExceeded(
        f"the command did not end within {EXECUTION_TIMEOUT_S:g} s",
        hint="Run it in the background with its output redirected to a file, then read the file.",
    )


async def _read(stream: asyncio.StreamReader) -> tuple[bytes, bool]:
    """Read to EOF. Return the first EXECUTION_BYTES, and whether the output was truncated."""
    output, truncated = bytearray(), False
    while data := await stream.read(_CHUNK_BYTES):
        truncated |= len(output) + len(data) > EXECUTION_BYTES
        output += data[: EXECUTION_BYTES - len(output)]
    return bytes(output), truncated
