"""Tests of interactive commands in real tasks: terminals, pipes and signals. They need root."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, TerminalSize
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.worker.orchestrator.process import exec_process

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]


class Session:
    """A client session with one interactive command."""

    def __init__(self, program: Any) -> None:
        self.program = program
        self.written = {"out": b"", "err": b""}
        self._new = asyncio.Event()
        self.running = asyncio.create_task(program.run(self._record))

    async def _record(self, output: ExecOutput) -> None:
        self.written[output.WhichOneof("message") or ""] += output.out or output.err
        self._new.set()

    async def type(self, text: str) -> None:
        await self.program.take(ExecInput(data=text.encode()))

    async def expect(self, text: str) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while text.encode() not in self.written["out"]:
                self._new.clear()
                await self._new.wait()

    async def status(self) -> int:
        async with asyncio.timeout(TIMEOUT_S):
            return int(await self.running)


async def test_exec_refuses_a_reused_init_pid(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a task ends, a host process may get its init's pid."""
    bench.start("sleep", "infinity", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)
    monkeypatch.setattr(exec_process, "init_pid_of", lambda _: os.getpid())
    done = await bench.backend.execute(TASK, ["echo", "on the host"])
    assert (done.out, done.err, done.exit_code) == (b"", b"the task has ended\n", 1)


@asynccontextmanager
async def exec_session(bench: Bench, *command: str, **options: Any) -> AsyncIterator[Session]:
    """Start a command in the test's task, starting the task first if needed."""
    if TASK not in bench.executor.statuses():
        bench.start("sleep", "infinity", grace_s=0)
        await bench.reached(types.TASK_STATE_RUNNING)
    session = Session(await bench.backend.begin_exec(TASK, ExecSpec(ref=TASK, command=command, **options)))
    try:
        yield session
    finally:
        session.running.cancel()
        await asyncio.gather(session.running, return_exceptions=True)
        await session.program.close()


async def test_terminal_supports_resize_and_interrupt(bench: Bench) -> None:
    size = TerminalSize(rows=30, columns=100)
    async with exec_session(bench, "sh", stdin=True, tty=True, size=size) as session:
        await session.type("tty; stty size; echo $TERM\n")
        await session.expect("/dev/pts/0\r\n30 100\r\nxterm\r\n")
        await session.program.take(ExecInput(size=TerminalSize(rows=41, columns=120)))
        await session.type("stty size\n")
        await session.expect("41 120\r\n")
        await session.type("sh -c 'echo begun; exec sleep infinity'\n")  # the inner shell has the terminal
        await session.expect("begun\r\n")
        await session.type("\x03")
        await session.type("echo code $?; exit 3\n")
        await session.expect("code 130\r\n")
        assert await session.status() == 3


async def test_pipes_carry_input_output_and_signals(bench: Bench) -> None:
    async with exec_session(bench, "sh", "-c", "wc -c; echo bad >&2; exit 4", stdin=True) as session:
        for _ in range(100):
            await session.type("x" * 32768)
        await session.program.take(ExecInput(end=True))
        assert await session.status() == 4
        assert session.written == {"out": b"3276800\n", "err": b"bad\n"}
    async with exec_session(bench, "cat") as session:
        assert await session.status() == 0
    # Use `exec`, because dash loses a signal that arrives while it starts another program.
    async with exec_session(bench, "sh", "-c", "echo begun; exec sleep infinity") as session:
        await session.expect("begun\n")
        await session.program.take(ExecInput(signal=signal.SIGINT))
        assert await session.status() == 130
    async with exec_session(bench, "sh", "-c", "sleep infinity & echo left") as session:
        assert await session.status() == 0
        assert session.written["out"] == b"left\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1])
async def test_a_signal_before_the_command_runs_ends_it(bench: Bench, number: signal.Signals) -> None:
    for _ in range(5):
        async with exec_session(bench, "sleep", "infinity") as session:
            await session.program.take(ExecInput(signal=number))
            assert await session.status() == 128 + number
            assert session.written == {"out": b"", "err": b""}


async def test_command_can_handle_a_signal(bench: Bench) -> None:
    script = "trap 'echo got it' USR1; echo begun; read line; exit 6"
    async with exec_session(bench, "sh", "-c", script, stdin=True) as session:
        await session.expect("begun\n")
        await session.program.take(ExecInput(signal=signal.SIGUSR1))
        await session.expect("got it\n")
        await session.type("on\n")
        assert await session.status() == 6


async def test_new_task_does_not_inherit_the_terminal(bench: Bench, tmp_path: Path, namespace: Path) -> None:
    other = Bench(tmp_path / "other", namespace)
    async with exec_session(bench, "sh", stdin=True, tty=True):
        other.start("ls", "-l", "/proc/self/fd")
        await other.reached(types.TASK_STATE_COMPLETE)
        assert "pipe" in other.log()
        assert "ptmx" not in other.log()
    await other.executor.forget_all()
    await other.executor.close()


async def test_command_inherits_the_tasks_oom_score_adj(bench: Bench) -> None:
    bench.start("sleep", "infinity", grace_s=0, oom_score_adj=321)
    await bench.reached(types.TASK_STATE_RUNNING)
    async with exec_session(bench, "cat", "/proc/self/oom_score_adj") as session:
        assert await session.status() == 0
        assert session.written["out"] == b"321\n"


async def test_user_workdir_and_env_are_applied(bench: Bench) -> None:
    options = {"env": ["X=a=b"], "user": "games:daemon", "workdir": "/usr"}
    async with exec_session(
        bench, "sh", "-c", "id -un; id -gn; pwd; echo $X; test -t 0", tty=True, **options
    ) as session:
        assert await session.status() == 0
        assert session.written["out"] == b"games\r\ndaemon\r\n/usr\r\na=b\r\n"
    async with exec_session(bench, "pwd", workdir="/nowhere") as session:
        assert await session.status() == 126
        assert session.written["err"] == b"/nowhere: no such directory in the task\n"
    async with exec_session(bench, "nope", tty=True) as session:
        assert await session.status() == 127
        assert session.written["out"] == b"nope: No such file or directory\r\n"
    with pytest.raises(InvalidArgument, match="cannot run as nobody-else"):
        await bench.backend.begin_exec(TASK, ExecSpec(command=["id"], user="nobody-else"))


async def test_detached_command_reports_start_errors(bench: Bench) -> None:
    async with exec_session(bench, "sh", "-c", "exit 5", detach=True) as session:
        assert await session.status() == 5
    for options, why in (
        ({"command": ["nope"]}, "nope: No such file"),
        ({"workdir": "/no"}, "/no: no such dir"),
    ):
        with pytest.raises(FailedPrecondition, match=why):
            await bench.backend.begin_exec(TASK, ExecSpec(**{"command": ["true"], "detach": True, **options}))


async def test_disconnect_hangs_up_terminal_but_not_pipes(bench: Bench) -> None:
    async with exec_session(
        bench, "sh", "-c", "trap 'exit 9' HUP; echo begun; cat", stdin=True, tty=True
    ) as session:
        await session.expect("begun")
        assert not session.program.leave()
        process = session.program._process
    async with asyncio.timeout(TIMEOUT_S):
        assert await process.wait() == 9
    async with exec_session(bench, "sh", "-c", "cat; exit 5", stdin=True) as session:
        assert session.program.leave()
        assert await session.status() == 5


async def test_exec_fails_in_ended_task(bench: Bench) -> None:
    bench.start("true")
    await bench.reached(types.TASK_STATE_COMPLETE)
    with pytest.raises(FailedPrecondition, match="is not running"):
        await bench.backend.begin_exec(TASK, ExecSpec(command=["true"]))
