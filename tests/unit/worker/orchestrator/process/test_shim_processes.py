"""Tests that running tasks are found after the worker's state directory is copied, moved or restored."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.waiting import eventually
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.executors import owner_of
from swarmnet.worker.orchestrator.process import shim_processes, taskdir
from swarmnet.worker.orchestrator.task_spec import has_ended

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]


async def _running(bench: Bench) -> int:
    """Start a task, close its executor, and return the shim's pid."""
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    await bench.executor.close()
    return taskdir.directory(bench.state_dir, TASK).status().pid


async def _next_worker(bench: Bench) -> None:
    bench.executor = bench.make()
    await bench.executor.adopt()


async def _until_over(bench: Bench, pid: int) -> None:
    await bench.until(lambda: has_ended(bench.status()))
    assert not taskdir.directory(bench.state_dir, TASK).is_alive()
    assert shim_processes.directory_of(pid) is None


def _copy(folder: Path, to: Path) -> None:
    """Copy with `cp -a`, because `shutil` cannot copy sockets."""
    subprocess.run(["cp", "-a", folder, to], check=True)


def _remove(folder: Path) -> None:
    """Remove a directory in which a shim that has just started may still create its log."""
    eventually(lambda: shutil.rmtree(folder) or True, ignoring=(OSError,))


def _copy_in_place(folder: Path) -> None:
    """Replace a directory with a copy of itself, as when it is moved to a larger disk."""
    _copy(folder, folder.with_name("larger"))
    _remove(folder)
    folder.with_name("larger").rename(folder)


@pytest.mark.parametrize(("entering", "home"), [((), Path("/tasks/t1")), (("unshare", "--net"), None)])
def test_shims_in_other_network_namespaces_are_ignored(entering: tuple[str, ...], home: Path | None) -> None:
    program = "import sys; print(flush=True); sys.stdin.read()"
    command = [*entering, sys.executable, "-c", program, "shim.run()", "/tasks/t1"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shim:
        assert shim.stdout is not None
        shim.stdout.readline()
        assert shim_processes.directory_of(shim.pid) == home
        assert shim_processes.by_directory().get(Path("/tasks/t1")) == (shim.pid if home else None)


async def test_task_is_adopted_after_state_directory_is_copied(bench: Bench) -> None:
    pid = await _running(bench)
    _copy_in_place(bench.state_dir / "tasks")
    await _next_worker(bench)
    await bench.reached(types.TASK_STATE_RUNNING)
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
    await _until_over(bench, pid)


async def test_task_is_adopted_after_state_directory_is_moved(bench: Bench, tmp_path: Path) -> None:
    pid = await _running(bench)
    bench.state_dir = tmp_path / "elsewhere"
    bench.state_dir.mkdir()
    _copy(tmp_path / "tasks", bench.state_dir / "tasks")
    await _next_worker(bench)
    await bench.reached(types.TASK_STATE_RUNNING)
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
    await _until_over(bench, pid)


async def test_task_missing_from_restored_state_is_killed(bench: Bench) -> None:
    pid = await _running(bench)
    _remove(bench.state_dir / "tasks")
    await _next_worker(bench)
    assert (await bench.reached(types.TASK_STATE_FAILED)).message
    await _until_over(bench, pid)


async def test_task_with_corrupt_copied_status_is_killed(bench: Bench) -> None:
    pid = await _running(bench)
    _copy_in_place(bench.state_dir / "tasks")
    (taskdir.directory(bench.state_dir, TASK).path / "status").write_bytes(b"")
    await _next_worker(bench)
    await bench.reached(types.TASK_STATE_FAILED)
    await _until_over(bench, pid)


def test_container_owner_label_survives_a_move(tmp_path: Path) -> None:
    before, after = tmp_path / "before", tmp_path / "after"
    before.mkdir()
    assert owner_of(before) == before
    before.rename(after)
    assert owner_of(after) == before
