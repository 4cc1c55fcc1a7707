"""Tests that a task in an abnormal state ends with a reason and does not block other tasks."""

import asyncio
import gc
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.power import Power
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.support.waiting import until
from tests.unit.worker.orchestrator.process.test_executor import PASSWORD, TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import ImagesQuestion
from swarmnet.worker.orchestrator import long_waits
from swarmnet.worker.orchestrator.images import images
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes
from swarmnet.worker.orchestrator.shim.status_file import StatusFile
from swarmnet.worker.orchestrator.task_spec import TaskSpec, has_ended
from swarmnet.worker.system import threads
from swarmnet.worker.system.threads import Threads

pytestmark = pytest.mark.root

__all__ = ["bench", "namespace"]


async def _adopted(bench: Bench) -> types.TaskState.ValueType:
    """Restart the executor, wait until the adopted task has ended, and return its state."""
    await bench.executor.close()
    bench.executor = bench.make()
    await bench.executor.adopt()
    await bench.until(lambda: has_ended(bench.status()))
    return bench.status().state


@pytest.mark.parametrize("content", [b"", b"\0" * 40, b"pid=", b"state=running\0", b"pid=x\0state=running\0"])
async def test_task_with_corrupt_status_fails(bench: Bench, content: bytes) -> None:
    directory = taskdir.directory(bench.state_dir, TASK)
    directory.path.mkdir(parents=True)
    for name in ("status", "spec"):
        (directory.path / name).write_bytes(content)
    (directory.path / "lock").touch()
    assert await _adopted(bench) == types.TASK_STATE_FAILED
    assert "exit status was lost" in bench.status().message
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    assert not directory.path.exists()


@pytest.mark.parametrize("synced", [True, False])
def test_final_status_survives_a_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, synced: bool
) -> None:
    folder = tmp_path / "tasks" / TASK
    folder.mkdir(parents=True)
    power = Power(folder.parent, monkeypatch)
    file = StatusFile(str(folder))
    file.end(code=3) if synced else file.update(state="running")
    power.cut()
    status = TaskDirectory(folder).status()
    assert (status.state, status.code) == (("ended", 3) if synced else ("", 0))


async def test_running_task_with_corrupt_status_is_killed(bench: Bench) -> None:
    bench.start("sleep", "infinity")
    await bench.reached(types.TASK_STATE_RUNNING)
    directory = taskdir.directory(bench.state_dir, TASK)
    (directory.path / "status").write_bytes(b"")
    assert await _adopted(bench) == types.TASK_STATE_FAILED
    assert not directory.is_alive()


@pytest.mark.parametrize("rebooted", [False, True])
async def test_task_whose_shim_was_never_started_starts_afresh(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, rebooted: bool
) -> None:
    launch = taskdir.Launch(Path("/"), "web", Path("/"), "/", (0, 0), 0, ("true",), (), (), "")
    taskdir.directory(bench.state_dir, TASK).create(launch)
    if rebooted:  # the task may have run
        monkeypatch.setattr(taskdir, "boot_id", lambda: b"another")
        assert await _adopted(bench) == types.TASK_STATE_FAILED
    else:
        await bench.executor.adopt()
        bench.start("true")
        await bench.reached(types.TASK_STATE_COMPLETE)


async def test_stray_file_in_tasks_directory_is_ignored(bench: Bench) -> None:
    (bench.state_dir / "tasks").mkdir()
    (bench.state_dir / "tasks/stray").touch()
    await bench.executor.adopt()
    assert not bench.executor.statuses()


@pytest.mark.parametrize("method", ["_start_shim", "_follow_shim"])
async def test_unexpected_error_fails_the_task(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def fail(*_: object) -> None:
        raise KeyError("surprise")

    monkeypatch.setattr(bench.backend, method, fail)
    bench.start("sleep", "infinity")
    assert "KeyError('surprise')" in (await bench.reached(types.TASK_STATE_FAILED)).message
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())


async def test_worker_drops_secrets_once_the_task_runs(bench: Bench) -> None:
    secret = types.FileReference(id="s", name="password", target="/run/secrets/password")
    bench.start("sleep", "infinity", blobs={"s": PASSWORD}, secrets=[secret])
    await bench.reached(types.TASK_STATE_RUNNING)
    gc.collect()
    assert [each for each in gc.get_objects() if isinstance(each, TaskSpec)] == []


async def test_volumes_can_be_removed_concurrently(bench: Bench) -> None:
    for name in ("a", "b"):
        (bench.state_dir / "volumes" / name / "deep").mkdir(parents=True)
    assert await asyncio.gather(*map(bench.backend.remove_volume, "ab")) == [True, True]
    assert list((bench.state_dir / "volumes").iterdir()) == []


async def test_task_is_forgotten_even_if_its_files_cannot_be_removed(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: TaskDirectory) -> None:
        raise PermissionError(1, "Operation not permitted")

    bench.start("true")
    await bench.reached(types.TASK_STATE_COMPLETE)
    with monkeypatch.context() as patch:
        patch.setattr(TaskDirectory, "remove", refuse)
        async with asyncio.timeout(TIMEOUT_S):
            await bench.executor.forget_all()
    assert not bench.executor.statuses()


class Disk:
    """A fake disk that blocks calls until `answers` is set."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.called = threading.Event()

    def slowed(self, function: Callable[..., object]) -> Callable[..., object]:
        def slow(*arguments: object) -> object:
            self.caller = threading.current_thread()
            self.called.set()
            assert self.answers.wait(TIMEOUT_S)
            return function(*arguments)

        return slow


async def test_hanging_start_is_abandoned_when_task_is_removed(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("swarmnet.worker.orchestrator.supervisor._START_TIMEOUT_S", 0.1)
    disk, went_on = Disk(), tmp_path.parent / "went-on"
    monkeypatch.setattr(bench.backend, "_start_shim", disk.slowed(bench.backend._start_shim))
    bench.start("touch", str(went_on), grace_s=0)
    await asyncio.to_thread(disk.called.wait, TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        await bench.executor.forget_all()
    disk.answers.set()
    directory = taskdir.directory(bench.state_dir, TASK)
    await until(lambda: not disk.caller.is_alive())
    assert not directory.path.exists()
    assert not went_on.exists()


async def test_slow_start_reports_its_current_step(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_waits, "LONG_S", 0.01)
    disk = Disk()
    monkeypatch.setattr(bench.backend, "_start_shim", disk.slowed(bench.backend._start_shim))
    bench.start("true")
    await bench.until(lambda: bench.status().message == "preparing its files and mounts")
    assert bench.status().state == types.TASK_STATE_PREPARING
    disk.answers.set()
    assert (await bench.reached(types.TASK_STATE_COMPLETE)).message == ""


async def test_hanging_threads_do_not_block_other_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "_SLOT_S", 0.05)
    pool, hang = Threads(at_once=2), threading.Event()
    stuck = [asyncio.create_task(pool.run(hang.wait, NEVER_S)) for _ in range(6)]
    async with asyncio.timeout(TIMEOUT_S):
        assert await pool.run(sum, (1, 2)) == 3
        with pytest.raises(ZeroDivisionError):
            await pool.run(divmod, 1, 0)
        await asyncio.to_thread(lambda: None)
    assert not any(each.done() for each in stuck)
    hang.set()
    assert await asyncio.gather(*stuck) == [True] * 6


def off_loop(function: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function to assert that it is not called on the event loop's thread."""

    def checked(*arguments: object) -> object:
        assert threading.current_thread() is not threading.main_thread()
        return function(*arguments)

    return checked


async def test_image_and_volume_io_runs_off_the_event_loop(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(images, "_is_plain", off_loop(images._is_plain))
    monkeypatch.setattr(NamedVolumes, "list", off_loop(NamedVolumes.list))
    root = tmp_path / "images/tool/rootfs"
    root.mkdir(parents=True)
    store = ImageStore(root.parents[1], tmp_path / "unpacked")
    assert (await store.prepare("tool", TASK)).root == root
    store.release(TASK)

    async def changed() -> None:
        return

    service = ImageService(store, changed)
    assert not (await service.manage(ImagesQuestion(remove="tool"))).images
    assert not await bench.backend.remove_volume("data")
