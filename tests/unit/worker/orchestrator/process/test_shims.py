"""Tests that forked shims match directly started ones, and that the fork server is optional. Need root."""

import fcntl
import os
import re
import signal
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import BLOBS, FILES, TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.process import shims, taskdir
from swarmnet.worker.orchestrator.shim.fork_server import SOCKET_FD

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]

_SAME = ("cgroup", "cmdline", "comm", "environ", "limits", "loginuid", "oom_score_adj", "timerslack_ns")
_OWN = re.compile(
    r"^(\w*[Pp]id|Tgid|State|FDSize|NS\w+|SigQ|Vm\w+|Rss\w+|\w+_ctxt_switches):.*\n", re.MULTILINE
)
"""The lines of /proc/PID/status that differ between any two processes."""


def _children(pid: int) -> dict[int, str]:
    """Return the command lines of a process's children, by pid."""
    command_lines = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            if _numbers(folder)[0] == pid:
                command_lines[int(folder.name)] = (folder / "cmdline").read_text()
    return command_lines


def _numbers(folder: Path) -> list[int]:
    """Return a process's parent, group, session and terminal."""
    return [int(each) for each in (folder / "stat").read_text().rpartition(")")[2].split()[1:5]]


def _children_running(program: str) -> list[int]:
    """Return the pids of this process's children that run `program`."""
    return [each for each, line in _children(os.getpid()).items() if f"{program}.run()" in line]


async def _run(bench: Bench) -> int:
    """Replace the test's task with a new one, and return its shim's pid."""
    if TASK in bench.executor.statuses():
        bench.executor.forget(TASK)
        await bench.until(lambda: TASK not in bench.executor.statuses())
    bench.start("sleep", "infinity", blobs=BLOBS, **FILES)
    await bench.reached(types.TASK_STATE_RUNNING)
    return taskdir.directory(bench.state_dir, TASK).status().pid


def _descriptors(pid: int) -> Mapping[str, str]:
    links = {each.name: os.readlink(each) for each in Path(f"/proc/{pid}/fd").iterdir()}
    return {name: link.split(":")[0].replace(f"/{pid}/", "/self/") for name, link in links.items()}


def _properties(pid: int) -> Iterator[object]:
    """Yield the observable properties of a process, except its ids and counters."""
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
    """Start a task and return the properties of its shim, its keeper and its command."""
    shim = await _run(bench)
    (keeper,) = _children(shim)
    (init,) = _children(keeper)
    (command,) = _children(init)
    return [list(_properties(each)) for each in (shim, keeper, command)]


async def test_forked_shim_matches_directly_started_shim(bench: Bench) -> None:
    forked = await _tree(bench)
    assert len(_children_running("fork_server")) == 1
    bench.backend._starter.close()
    assert _children_running("fork_server") == []
    assert await _tree(bench) == forked
    assert _children_running("fork_server") == []


async def test_fork_server_keeps_no_descriptors(bench: Bench) -> None:
    await _run(bench)
    (server,) = _children_running("fork_server")
    own = {"0", "1", "2", str(SOCKET_FD)}
    await until(lambda: {name for name, file in _descriptors(server).items() if "libffi" not in file} == own)
    assert os.readlink(f"/proc/{server}/cwd") == "/"


@pytest.mark.parametrize("forked", [True, False])
async def test_task_does_not_inherit_the_workers_descriptors(bench: Bench, forked: bool) -> None:
    """A descriptor of a host directory would let the task escape its root."""
    if not forked:
        bench.backend._starter.close()
    left = os.open("/", os.O_PATH)
    high = fcntl.fcntl(left, fcntl.F_DUPFD, SOCKET_FD + 1)  # all programs inherit it
    try:
        (command,) = _children(*_children(*_children(await _run(bench))))
        assert _descriptors(command).keys() == {"0", "1", "2"}
    finally:
        os.close(left)
        os.close(high)


@pytest.mark.parametrize(("forked", "count"), [(True, 1), (True, 5), (False, 1)])
async def test_descriptors_that_the_interpreter_leaves_open_do_no_harm(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, forked: bool, count: int
) -> None:
    """Importing ctypes can leave libffi open, at the lowest free number."""
    original = shims.program

    def leaking(module: str) -> list[str]:
        *interpreter, code = original(module)
        leak = "os.set_inheritable(os.open('/dev/zero', 0), True); "
        return [*interpreter, f"import os; {leak * count}{code}"]

    monkeypatch.setattr(shims, "program", leaking)
    if not forked:
        bench.backend._starter.close()
    for _ in range(2):
        (command,) = _children(*_children(*_children(await _run(bench))))
        assert _descriptors(command).keys() == {"0", "1", "2"}
        assert len(_children_running("fork_server")) == forked


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_task_starts_though_the_server_was_killed_or_hangs(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    await _run(bench)
    (server,) = _children_running("fork_server")
    os.kill(server, number)
    monkeypatch.setattr(shims, "_TIMEOUT_S", 0.1)
    shim = await _run(bench)
    assert _children_running("shim") == [shim]
    assert _children_running("fork_server") == []
    monkeypatch.undo()
    await _run(bench)
    assert len(_children_running("fork_server")) == 1


async def test_longer_command_line_restarts_the_fork_server(bench: Bench) -> None:
    await _run(bench)
    (server,) = _children_running("fork_server")
    starter = bench.backend._starter
    capacity = starter._server.capacity if starter._server else 0
    assert starter._server_for(b"x" * capacity) is starter._server
    longer = starter._server_for(b"x" * (capacity + 1))
    assert longer is not None
    assert longer.capacity == capacity + 1
    assert server not in _children_running("fork_server")


async def test_tasks_outlive_the_server(bench: Bench) -> None:
    shim = await _run(bench)
    (server,) = _children_running("fork_server")
    os.kill(server, signal.SIGKILL)
    await bench.executor.close()
    assert _children_running("fork_server") == []
    bench.executor = bench.make()
    await bench.executor.adopt()
    await bench.reached(types.TASK_STATE_RUNNING)
    assert taskdir.directory(bench.state_dir, TASK).status().pid == shim
