"""What a service says of its tasks' output and end, on this host's kernel."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.unit.worker.orchestrator.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotSupportedHere
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.sandbox import cgroups
from swarmnet.worker.orchestrator.shim import tasklog

__all__ = ["bench", "namespace"]


async def test_a_log_takes_as_much_as_the_service_says(bench: Bench) -> None:
    driver = types.LogDriver(name="json-file", options={"max-size": "100k", "max-file": "3"})
    bench.start("sh", "-c", "seq 100000", log_driver=driver)
    await bench.reached(types.TASK_STATE_COMPLETE)
    folder = taskdir.directory(bench.state_dir, TASK).path
    assert len(tasklog.segments(str(folder))) == 3
    assert sum(each.stat().st_size for each in folder.glob("log.*")) < 301_000
    assert any(b" 100000\n" in each.read_bytes() for each in folder.glob("log.*"))


async def test_a_folder_that_is_not_there_is_named(bench: Bench) -> None:
    bench.start("sleep", "1", workdir="/nowhere")
    said = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert "sleep: cannot begin in /nowhere: No such file or directory; name another folder with" in said


@pytest.fixture
def special() -> Iterator[None]:
    """This process is as a worker that an operator, or what started it, made special."""
    groups, was = os.getgroups(), signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    os.setgroups([4, 6])
    with suppress(PermissionError):  # in some containers
        Path("/proc/self/oom_score_adj").write_text("-7")
    yield
    Path("/proc/self/oom_score_adj").write_text("0")
    os.setgroups(groups)
    signal.signal(signal.SIGUSR1, was)


@pytest.mark.usefixtures("special")
async def test_a_task_is_not_as_its_worker(bench: Bench) -> None:
    script = "id -G; cat /proc/self/oom_score_adj; kill -USR1 $$; echo ignored"
    bench.start("sh", "-c", script, user="0:0")
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 128 + signal.SIGUSR1
    assert bench.log() == "0\n0\n"


async def test_who_is_killed_first(bench: Bench) -> None:
    bench.start("cat", "/proc/self/oom_score_adj", oom_score_adj=321)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "321\n"


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ({"tty": True}, "have no terminal"),
        ({"open_stdin": True}, "have no input"),
        ({"log_driver": types.LogDriver(name="syslog")}, "no log driver 'syslog'"),
        ({"log_driver": types.LogDriver(options={"tag": "x"})}, "no log option 'tag'"),
    ],
)
async def test_what_only_containers_have_is_refused_by_name(
    bench: Bench, asked: dict[str, Any], why: str
) -> None:
    bench.start("true", **asked)
    assert re.search(why, (await bench.reached(types.TASK_STATE_REJECTED)).message)


@pytest.mark.parametrize(
    ("version", "swap", "settings"),
    [
        (1, 50, {"memory.limit_in_bytes": "100", "memory.memsw.limit_in_bytes": "150"}),
        (1, -1, {"memory.limit_in_bytes": "100", "memory.memsw.limit_in_bytes": "-1"}),
        (2, 50, {"memory.max": "100", "memory.swap.max": "50"}),
        (2, -1, {"memory.max": "100", "memory.swap.max": "max"}),
    ],
)
def test_swap(tmp_path: Path, version: int, swap: int, settings: dict[str, str]) -> None:
    if version == 2:
        (tmp_path / "cgroup.controllers").touch()
    else:
        (tmp_path / "memory").mkdir()
    (group,) = cgroups.limit("t", types.Resources(memory_bytes=100, swap_bytes=swap), tmp_path)
    assert {name: (group / name).read_text() for name in settings} == settings


def test_a_kernel_without_swap_limits_runs_no_task_that_has_one(tmp_path: Path) -> None:
    (tmp_path / "memory/swarmnet/t/memory.swappiness").mkdir(parents=True)
    with pytest.raises(NotSupportedHere, match="this node cannot set"):
        cgroups.limit("t", types.Resources(swappiness=0), tmp_path)
