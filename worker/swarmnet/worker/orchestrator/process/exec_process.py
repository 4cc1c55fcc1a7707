"""A command inside of a task that somebody talks with, as its worker sees it: pipes, or a terminal's end."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import socket
import struct
import termios
from array import array
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Final

from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, TerminalSize
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition
from swarmnet.core.limits import EXECUTION_TIMEOUT_S
from swarmnet.worker.orchestrator.images.images import user_in
from swarmnet.worker.orchestrator.process.execution import first_process
from swarmnet.worker.orchestrator.process.launch_fields import variables, words
from swarmnet.worker.orchestrator.process.programs import program
from swarmnet.worker.orchestrator.process.shims import readable
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory
from swarmnet.worker.orchestrator.shim import shim

Say = Callable[[ExecOutput], Awaitable[None]]
"""Passes on what a program wrote; returns when more may come."""
_CHUNK_BYTES: Final = 32 * 1024
_LINGER_S: Final = 0.1
"""The time after the command's end for what is under way in a terminal. What the command left in the
background may keep its output open for ever."""
_USUAL_SIZE: Final = TerminalSize(rows=24, columns=80)


class ExecProcess:
    """`outputs`: descriptors by the field of ExecOutput; `stdin`: -1 without input. A terminal is both."""

    def __init__(
        self, process: asyncio.subprocess.Process, outputs: Mapping[str, int], stdin: int, *, terminal: bool
    ) -> None:
        self._process = process
        self._outputs = outputs
        self._stdin = stdin
        self._has_terminal = terminal
        for each in self._descriptors():
            os.set_blocking(each, False)

    async def run(self, say: Say) -> int:
        """Returns the exit status, once the program has ended and `say` got all its output."""
        ended = asyncio.ensure_future(self._process.wait())
        await asyncio.gather(*(_copy(each, kind, ended, say) for kind, each in self._outputs.items()))
        code = await ended
        return code if code >= 0 else 128 - code

    async def take(self, message: ExecInput) -> None:
        """Returns when the program has room for more."""
        kind = message.WhichOneof("message")
        if kind == "data" and self._stdin >= 0:
            await _write(self._stdin, message.data)
        elif kind == "end":
            self._end_input()
        elif kind == "size" and self._has_terminal:
            fcntl.ioctl(self._outputs["out"], termios.TIOCSWINSZ, _packed(message.size))
        elif kind == "signal" and message.signal in signal.valid_signals():
            with suppress(ProcessLookupError):
                if self._process.returncode is None:
                    os.killpg(self._process.pid, message.signal)

    def leave(self) -> bool:
        """Nobody talks with it any more. Whether it goes on to its end: its terminal would hang up."""
        self._end_input()
        return not self._has_terminal

    async def close(self) -> None:
        """Called once nothing else of this is under way."""
        for each in self._descriptors():
            os.close(each)

    def _end_input(self) -> None:
        if not self._has_terminal and self._stdin >= 0:
            os.close(self._stdin)
            self._stdin = -1

    def _descriptors(self) -> set[int]:
        return {*self._outputs.values(), self._stdin} - {-1}


async def start(task: TaskDirectory, spec: ExecSpec) -> ExecProcess:
    """FailedPrecondition if the task does not run, or cannot run this; InvalidArgument."""
    init, asked = first_process(task), shim.encode(_fields(task, spec))
    with ExitStack() as ours:
        with ExitStack() as theirs:
            here, there = socket.socketpair()
            ours.enter_context(here)
            theirs.enter_context(there)
            ends = {"out": -1, "err": -1, "in": -1}
            given = dict.fromkeys(ends, asyncio.subprocess.DEVNULL)
            for name in () if spec.tty or spec.detach else ("out", "err", "in")[: 2 + spec.stdin]:
                ends[name], given[name] = _pipe(ours, theirs, to_program=name == "in")
            process = await asyncio.create_subprocess_exec(
                *(
                    *program("swarmnet.worker.orchestrator.shim.exec_shim"),
                    str(task.path),
                    str(init),
                    str(there.fileno()),
                ),
                stdin=given["in"],
                stdout=given["out"],
                stderr=given["err"],
                pass_fds=(there.fileno(),),
                start_new_session=True,
            )
        try:
            terminal = await _hand_over(here, asked)
        except BaseException:
            with suppress(ProcessLookupError):
                process.kill()
            raise
        here.close()
        ours.pop_all()
    if terminal >= 0:
        return ExecProcess(process, {"out": terminal}, terminal if spec.stdin else -1, terminal=True)
    outputs = {name: ends[name] for name in ("out", "err") if ends[name] >= 0}
    return ExecProcess(process, outputs, ends["in"], terminal=False)


def _fields(task: TaskDirectory, spec: ExecSpec) -> Iterator[tuple[str, str]]:
    """The fields that exec_shim reads."""
    yield from (("argument", each) for each in words("command", spec.command))
    yield from (("variable", each) for each in variables(spec.env))
    if spec.workdir:
        yield "workdir", words("working directory", [spec.workdir])[0]
    if spec.user:
        user = user_in(task.kept().root, spec.user)
        yield "user", f"{user.uid}:{user.gid}"
        yield from (("group", str(each)) for each in user.more)
    if spec.detach:
        yield "alone", ""
    if spec.tty:
        size = spec.size if spec.size.rows and spec.size.columns else _USUAL_SIZE
        yield "terminal", f"{min(size.rows, 0xFFFF)}:{min(size.columns, 0xFFFF)}"


def _pipe(ours: ExitStack, theirs: ExitStack, *, to_program: bool) -> tuple[int, int]:
    """Our end and theirs."""
    reading, writing = os.pipe()
    here, there = (writing, reading) if to_program else (reading, writing)
    ours.callback(os.close, here)
    theirs.callback(os.close, there)
    return here, there


async def _hand_over(to: socket.socket, asked: bytes) -> int:
    """The terminal's end, or -1."""
    to.setblocking(False)
    try:
        async with asyncio.timeout(EXECUTION_TIMEOUT_S):
            with suppress(ConnectionError):  # it says why, or is gone
                await asyncio.get_running_loop().sock_sendall(to, asked)
                to.shutdown(socket.SHUT_WR)
            await readable(to.fileno())
    except TimeoutError:
        raise DeadlineExceeded(f"the task let no program in for {EXECUTION_TIMEOUT_S:g} s") from None
    said, terminals = _receive(to)
    if said[:1] != b"+":
        raise FailedPrecondition(said[1:].decode(errors="replace") or "the program was killed at its start")
    return terminals[0] if terminals else -1


def _receive(to: socket.socket) -> tuple[bytes, array[int]]:
    """Receives descriptors, too. `socket.recv_fds` would leave them open for every task that starts later."""
    terminals = array("i")
    said, passed, _, _ = to.recvmsg(4096, socket.CMSG_LEN(terminals.itemsize), socket.MSG_CMSG_CLOEXEC)
    for _, _, data in passed:
        terminals.frombytes(data)
    return said, terminals


async def _copy(descriptor: int, kind: str, ended: asyncio.Future[int], say: Say) -> None:
    while True:
        over = ended.done()
        try:
            data = os.read(descriptor, _CHUNK_BYTES)
        except BlockingIOError:
            if not await _until_readable(descriptor, ended) and over:
                return
            continue
        except OSError:  # of a terminal that nobody has open any more
            return
        if not data:
            return
        await say(ExecOutput(out=data) if kind == "out" else ExecOutput(err=data))


async def _until_readable(descriptor: int, ended: asyncio.Future[int]) -> bool:
    """False if there is nothing to read when the command ends, or for a moment after that."""
    reading = asyncio.ensure_future(readable(descriptor))
    others = () if ended.done() else (ended,)
    try:
        await asyncio.wait(
            (reading, *others), timeout=None if others else _LINGER_S, return_when=asyncio.FIRST_COMPLETED
        )
        return reading.done()
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


async def _write(descriptor: int, data: bytes) -> None:
    """All of it, unless the program has closed its input."""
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
    seen = loop.create_future()
    loop.add_writer(descriptor, lambda: None if seen.done() else seen.set_result(None))
    try:
        await seen
    finally:
        loop.remove_writer(descriptor)


def _packed(size: TerminalSize) -> bytes:
    return struct.pack("HHHH", min(size.rows, 0xFFFF), min(size.columns, 0xFFFF), 0, 0)
