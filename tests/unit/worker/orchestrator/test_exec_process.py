"""Commands in tasks that somebody talks with, on this host's kernel: terminals, pipes, signals. Root only."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec, TerminalSize
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.worker.orchestrator.process import execution

__all__ = ["bench", "namespace"]


class Talk:
    """With one program."""

    def __init__(self, program: Any) -> None:
        self.program = program
        self.written = {"out": b"", "err": b""}
        self._new = asyncio.Event()
        self.running = asyncio.create_task(program.run(self._say))

    async def _say(self, output: ExecOutput) -> None:
        self.written[output.WhichOneof("message") or ""] += output.out or output.err
        self._new.set()

    async def type(self, text: str) -> None:
        await self.program.take(ExecInput(data=text.encode()))

    async def hears(self, text: str) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while text.encode() not in self.written["out"]:
                self._new.clear()
                await self._new.wait()

    async def status(self) -> int:
        async with asyncio.timeout(TIMEOUT_S):
            return int(await self.running)


async def test_no_command_gets_to_another_process_that_has_the_number_by_now(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one of the host's, once the task has ended."""
    bench.start("sleep", "infinity", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)
    monkeypatch.setattr(execution, "first_process", lambda _: os.getpid())
    done = await bench.executor.execute(TASK, ["echo", "on the host"])
    assert (done.out, done.err, done.exit_code) == (b"", b"the task has ended\n", 1)


@asynccontextmanager
async def talking(bench: Bench, *command: str, **asked: Any) -> AsyncIterator[Talk]:
    """In a task that there is from the first time on."""
    if TASK not in bench.executor.statuses():
        bench.start("sleep", "infinity", grace_s=0)
        await bench.reached(types.TASK_STATE_RUNNING)
    talk = Talk(await bench.executor.begin_exec(TASK, ExecSpec(ref=TASK, command=command, **asked)))
    try:
        yield talk
    finally:
        talk.running.cancel()
        await asyncio.gather(talk.running, return_exceptions=True)
        await talk.program.close()


async def test_a_terminal(bench: Bench) -> None:
    size = TerminalSize(rows=30, columns=100)
    async with talking(bench, "sh", stdin=True, tty=True, size=size) as talk:
        await talk.type("tty; stty size; echo $TERM\n")
        await talk.hears("/dev/pts/0\r\n30 100\r\nxterm\r\n")
        await talk.program.take(ExecInput(size=TerminalSize(rows=41, columns=120)))
        await talk.type("stty size\n")
        await talk.hears("41 120\r\n")
        await talk.type("sh -c 'echo begun; exec sleep 77.7'\n")  # a shell of its own has the foreground
        await talk.hears("begun\r\n")
        await talk.type("\x03")
        await talk.type("echo code $?; exit 3\n")
        await talk.hears("code 130\r\n")
        assert await talk.status() == 3


async def test_pipes_and_a_signal(bench: Bench) -> None:
    async with talking(bench, "sh", "-c", "wc -c; echo bad >&2; exit 4", stdin=True) as talk:
        for _ in range(100):
            await talk.type("x" * 32768)
        await talk.program.take(ExecInput(end=True))
        assert await talk.status() == 4
        assert talk.written == {"out": b"3276800\n", "err": b"bad\n"}
    async with talking(bench, "cat") as talk:
        assert await talk.status() == 0
    # `exec`: a signal that comes while dash starts another program is lost
    async with talking(bench, "sh", "-c", "echo begun; exec sleep 77.7") as talk:
        await talk.hears("begun\n")
        await talk.program.take(ExecInput(signal=signal.SIGINT))
        assert await talk.status() == 130
    async with talking(bench, "sh", "-c", "sleep 77.7 & echo left") as talk:
        assert await talk.status() == 0
        assert talk.written["out"] == b"left\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1])
async def test_a_signal_before_the_command_runs_ends_it(bench: Bench, number: signal.Signals) -> None:
    for _ in range(5):
        async with talking(bench, "sleep", "77.7") as talk:
            await talk.program.take(ExecInput(signal=number))
            assert await talk.status() == 128 + number
            assert talk.written == {"out": b"", "err": b""}


async def test_a_signal_that_the_command_handles(bench: Bench) -> None:
    script = "trap 'echo got it' USR1; echo begun; read line; exit 6"
    async with talking(bench, "sh", "-c", script, stdin=True) as talk:
        await talk.hears("begun\n")
        await talk.program.take(ExecInput(signal=signal.SIGUSR1))
        await talk.hears("got it\n")
        await talk.type("on\n")
        assert await talk.status() == 6


async def test_a_task_that_starts_meanwhile_does_not_get_the_terminal(
    bench: Bench, tmp_path: Path, namespace: Path
) -> None:
    other = Bench(tmp_path / "other", namespace)
    async with talking(bench, "sh", stdin=True, tty=True):
        other.start("ls", "-l", "/proc/self/fd")
        await other.reached(types.TASK_STATE_COMPLETE)
        assert "pipe" in other.log()
        assert "ptmx" not in other.log()
    await other.executor.forget_all()
    await other.executor.close()


async def test_the_kernel_ends_it_as_soon_as_its_task(bench: Bench) -> None:
    bench.start("sleep", "infinity", grace_s=0, oom_score_adj=321)
    await bench.reached(types.TASK_STATE_RUNNING)
    async with talking(bench, "cat", "/proc/self/oom_score_adj") as talk:
        assert await talk.status() == 0
        assert talk.written["out"] == b"321\n"


async def test_who_it_runs_as_where_and_with_what(bench: Bench) -> None:
    asked = {"env": ["X=a=b"], "user": "games:daemon", "workdir": "/usr"}
    async with talking(
        bench, "sh", "-c", "id -un; id -gn; pwd; echo $X; test -t 0", tty=True, **asked
    ) as talk:
        assert await talk.status() == 0
        assert talk.written["out"] == b"games\r\ndaemon\r\n/usr\r\na=b\r\n"
    async with talking(bench, "pwd", workdir="/nowhere") as talk:
        assert await talk.status() == 126
        assert talk.written["err"] == b"/nowhere: no such directory in the task\n"
    async with talking(bench, "nope", tty=True) as talk:
        assert await talk.status() == 127
        assert talk.written["out"] == b"nope: No such file or directory\r\n"
    with pytest.raises(InvalidArgument, match="cannot run as nobody-else"):
        await bench.executor.begin_exec(TASK, ExecSpec(command=["id"], user="nobody-else"))


async def test_a_command_that_is_left_alone_runs_or_is_refused(bench: Bench) -> None:
    async with talking(bench, "sh", "-c", "exit 5", detach=True) as talk:
        assert await talk.status() == 5
    for asked, why in (
        ({"command": ["nope"]}, "nope: No such file"),
        ({"workdir": "/no"}, "/no: no such dir"),
    ):
        with pytest.raises(FailedPrecondition, match=why):
            await bench.executor.begin_exec(TASK, ExecSpec(**{"command": ["true"], "detach": True, **asked}))


async def test_a_terminal_that_is_left_hangs_up_and_pipes_do_not(bench: Bench) -> None:
    async with talking(bench, "sh", "-c", "trap 'exit 9' HUP; echo begun; cat", stdin=True, tty=True) as talk:
        await talk.hears("begun")
        assert not talk.program.leave()
        process = talk.program._process
    async with asyncio.timeout(TIMEOUT_S):
        assert await process.wait() == 9
    async with talking(bench, "sh", "-c", "cat; exit 5", stdin=True) as talk:
        assert talk.program.leave()
        assert await talk.status() == 5


async def test_a_task_that_has_ended_takes_nobody_in(bench: Bench) -> None:
    bench.start("true")
    await bench.reached(types.TASK_STATE_COMPLETE)
    with pytest.raises(FailedPrecondition, match="does not run"):
        await bench.executor.begin_exec(TASK, ExecSpec(command=["true"]))
