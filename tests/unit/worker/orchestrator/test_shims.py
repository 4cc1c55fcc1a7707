"""The fork server: nobody can tell its shims from others, and no task needs it. Root only."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import signal
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.test_executor import BLOBS, FILES, TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import shims, taskdir
from swarmnet.worker.orchestrator.shim.fork_server import SOCKET_FD

__all__ = ["bench", "namespace"]

_SAME = ("cgroup", "cmdline", "comm", "environ", "limits", "loginuid", "oom_score_adj", "timerslack_ns")
_OWN = re.compile(
    r"^(\w*[Pp]id|Tgid|State|FDSize|NS\w+|SigQ|Vm\w+|Rss\w+|\w+_ctxt_switches):.*\n", re.MULTILINE
)
"""What differs between any two processes in /proc/PID/status."""


def _children(pid: int) -> dict[int, str]:
    """Their command lines."""
    command_lines = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended meanwhile
            if _numbers(folder)[0] == pid:
                command_lines[int(folder.name)] = (folder / "cmdline").read_text()
    return command_lines


def _numbers(folder: Path) -> list[int]:
    """A process's parent, group, session and terminal."""
    return [int(each) for each in (folder / "stat").read_text().rpartition(")")[2].split()[1:5]]


def _ours(program: str) -> list[int]:
    """This process's children that run it."""
    return [each for each, line in _children(os.getpid()).items() if f"{program}.run()" in line]


async def _run(bench: Bench) -> int:
    """A new task, in place of the last one: the pid of its shim."""
    if TASK in bench.executor.statuses():
        bench.executor.forget(TASK)
        await bench.until(lambda: TASK not in bench.executor.statuses())
    bench.start("sleep", "100", blobs=BLOBS, **FILES)
    await bench.reached(types.TASK_STATE_RUNNING)
    return taskdir.directory(bench.state_dir, TASK).status().pid


def _descriptors(pid: int) -> Mapping[str, str]:
    return {each.name: os.readlink(each).split(":")[0] for each in Path(f"/proc/{pid}/fd").iterdir()}


def _seen(pid: int) -> Iterator[object]:
    """All that others see of a process, but for its own numbers."""
    folder = Path(f"/proc/{pid}")
    yield from ((name, (folder / name).read_text()) for name in _SAME)
    yield from ((name, os.readlink(folder / name)) for name in ("cwd", "exe", "root"))
    spaces = sorted(each.name for each in (folder / "ns").iterdir())
    yield [each for each in spaces if (folder / "ns" / each).samefile(f"/proc/self/ns/{each}")]
    yield _OWN.sub("", (folder / "status").read_text())
    parent, group, session, terminal = _numbers(folder)
    yield parent == os.getpid(), group == pid, session == pid, terminal
    yield _descriptors(pid)


async def _tree(bench: Bench) -> list[list[object]]:
    """The shim of a new task, its init, and its command."""
    shim = await _run(bench)
    (init,) = _children(shim)
    (command,) = _children(init)
    return [list(_seen(each)) for each in (shim, init, command)]


async def test_a_fork_is_as_a_shim_with_an_interpreter_of_its_own(bench: Bench) -> None:
    forked = await _tree(bench)
    assert len(_ours("fork_server")) == 1
    bench.executor._starter.close()
    assert _ours("fork_server") == []
    assert await _tree(bench) == forked
    assert _ours("fork_server") == []


async def test_the_server_keeps_nothing_of_a_task_or_the_worker(bench: Bench) -> None:
    await _run(bench)
    (server,) = _ours("fork_server")
    async with asyncio.timeout(TIMEOUT_S):
        while _descriptors(server).keys() != {"0", "1", "2", str(SOCKET_FD)}:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert os.readlink(f"/proc/{server}/cwd") == "/"


@pytest.mark.parametrize("forked", [True, False])
async def test_no_task_has_what_was_open_when_the_worker_started(bench: Bench, forked: bool) -> None:
    """A folder of the host would lead out of the task's files."""
    if not forked:
        bench.executor._starter.close()
    left = os.open("/", os.O_PATH)
    high = fcntl.fcntl(left, fcntl.F_DUPFD, SOCKET_FD + 1)  # all programs inherit it
    try:
        (command,) = _children(*_children(await _run(bench)))
        assert _descriptors(command).keys() == {"0", "1", "2"}
    finally:
        os.close(left)
        os.close(high)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_task_starts_though_the_server_was_killed_or_hangs(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    await _run(bench)
    (server,) = _ours("fork_server")
    os.kill(server, number)
    monkeypatch.setattr(shims, "_TIMEOUT_S", 0.1)
    shim = await _run(bench)
    assert _ours("shim") == [shim]
    assert _ours("fork_server") == []
    monkeypatch.undo()
    await _run(bench)
    assert len(_ours("fork_server")) == 1


async def test_a_longer_command_line_has_another_server(bench: Bench) -> None:
    await _run(bench)
    (server,) = _ours("fork_server")
    starter = bench.executor._starter
    room = starter._server.room if starter._server else 0
    assert starter._server_for(b"x" * room) is starter._server
    longer = starter._server_for(b"x" * (room + 1))
    assert longer is not None
    assert longer.room == room + 1
    assert server not in _ours("fork_server")


async def test_tasks_outlive_the_server(bench: Bench) -> None:
    shim = await _run(bench)
    (server,) = _ours("fork_server")
    os.kill(server, signal.SIGKILL)
    await bench.executor.close()
    assert _ours("fork_server") == []
    bench.executor = bench.make()
    await bench.executor.adopt()
    await bench.reached(types.TASK_STATE_RUNNING)
    assert taskdir.directory(bench.state_dir, TASK).status().pid == shim
