"""Tests of a service's log, working directory, OOM and swap options in real tasks."""

import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotSupportedHere
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.sandbox import cgroups
from swarmnet.worker.orchestrator.shim import shim, tasklog

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]


async def test_log_rotation_options_are_applied(bench: Bench) -> None:
    driver = types.LogDriver(name="json-file", options={"max-size": "100k", "max-file": "3"})
    bench.start("sh", "-c", "seq 100000", log_driver=driver)
    await bench.reached(types.TASK_STATE_COMPLETE)
    folder = taskdir.directory(bench.state_dir, TASK).path
    assert len(tasklog.segments(str(folder))) == 3
    assert sum(each.stat().st_size for each in folder.glob("log.*")) < 301_000
    assert any(b" 100000\n" in each.read_bytes() for each in folder.glob("log.*"))


async def test_cpu_limit_covers_the_log(bench: Bench) -> None:
    cpus = 0.05
    bench.start("yes", "x" * 100, limits=types.Resources(nano_cpus=int(cpus * 10**9)))
    await bench.reached(types.TASK_STATE_RUNNING)
    directory = taskdir.directory(bench.state_dir, TASK)
    assert Path(shim.Spec(str(directory.path)).cpu_usage).parent.name == TASK
    stat = Path(f"/proc/{directory.status().pid}/stat")

    def shim_cpu_s() -> float:
        return sum(map(int, stat.read_text().rpartition(")")[2].split()[11:13])) / os.sysconf("SC_CLK_TCK")

    began, before_s = time.monotonic(), shim_cpu_s()
    await until(lambda: shim_cpu_s() - before_s >= 0.15)
    assert 0.15 / (time.monotonic() - began) < 3 * cpus  # a slower machine only lowers this


async def test_missing_workdir_is_named_in_the_error(bench: Bench) -> None:
    bench.start("sleep", "1", workdir="/nowhere")
    error_text = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert (
        "sleep: cannot change to /nowhere: No such file or directory; choose another --workdir" in error_text
    )


@pytest.fixture
def special() -> Iterator[None]:
    """Give this process extra groups, an ignored signal and OOM protection, as a worker may have."""
    groups, was = os.getgroups(), signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    os.setgroups([4, 6])
    with suppress(PermissionError):  # in some containers
        Path("/proc/self/oom_score_adj").write_text("-7")
    yield
    Path("/proc/self/oom_score_adj").write_text("0")
    os.setgroups(groups)
    signal.signal(signal.SIGUSR1, was)


@pytest.mark.usefixtures("special")
async def test_task_does_not_inherit_the_workers_process_settings(bench: Bench) -> None:
    script = "id -G; cat /proc/self/oom_score_adj; kill -USR1 $$; echo ignored"
    bench.start("sh", "-c", script, user="0:0")
    assert (await bench.reached(types.TASK_STATE_FAILED)).exit_code == 128 + signal.SIGUSR1
    assert bench.log() == "0\n0\n"


async def test_oom_score_adj_is_applied(bench: Bench) -> None:
    bench.start("cat", "/proc/self/oom_score_adj", oom_score_adj=321)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "321\n"


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"tty": True}, "have no terminal"),
        ({"open_stdin": True}, "have no input"),
        ({"log_driver": types.LogDriver(name="syslog")}, "no log driver 'syslog'.*log-shipping.md"),
        ({"log_driver": types.LogDriver(options={"compress": "true"})}, "no log option 'compress'"),
    ],
)
async def test_container_only_options_are_refused(bench: Bench, options: dict[str, Any], why: str) -> None:
    bench.start("true", **options)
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
        (tmp_path / "memory/tasks").touch()
    (group,) = cgroups.limit("t", types.Resources(memory_bytes=100, swap_bytes=swap), tmp_path)
    assert {name: (group / name).read_text() for name in settings} == settings


def test_limit_that_kernel_lacks_is_refused(tmp_path: Path) -> None:
    (tmp_path / "memory/swarmnet/t/memory.swappiness").mkdir(parents=True)
    (tmp_path / "memory/tasks").touch()
    with pytest.raises(NotSupportedHere, match="this node cannot set"):
        cgroups.limit("t", types.Resources(swappiness=0), tmp_path)
