"""Tasks that something went wrong with: each ends, with its reason, and holds up no other."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.power import Power
from tests.timeouts import TIMEOUT_S
from tests.unit.worker.orchestrator.test_executor import PASSWORD, TASK, Bench, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import ImagesQuestion
from swarmnet.worker import threads
from swarmnet.worker.orchestrator import long_waits
from swarmnet.worker.orchestrator.images import images
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.executor import Executor, TaskSpec, has_ended
from swarmnet.worker.orchestrator.process.taskdir import TaskDirectory
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes
from swarmnet.worker.orchestrator.shim import shim
from swarmnet.worker.threads import Threads

__all__ = ["bench", "namespace"]


async def _adopted(bench: Bench) -> types.TaskState.ValueType:
    """How the task is for the next worker."""
    await bench.executor.close()
    bench.executor = bench.make()
    await bench.executor.adopt()
    await bench.until(lambda: has_ended(bench.status()))
    return bench.status().state


@pytest.mark.parametrize("content", [b"", b"\0" * 40, b"pid=", b"state=running\0", b"pid=x\0state=running\0"])
async def test_a_status_that_cannot_be_read_is_that_of_a_lost_task(bench: Bench, content: bytes) -> None:
    directory = taskdir.directory(bench.state_dir, TASK)
    directory.path.mkdir(parents=True)
    for name in ("status", "spec"):
        (directory.path / name).write_bytes(content)
    (directory.path / "lock").touch()
    assert await _adopted(bench) == types.TASK_STATE_FAILED
    assert "while nobody watched" in bench.status().message
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())
    assert not directory.path.exists()


@pytest.mark.parametrize("synced", [True, False])
def test_how_a_task_ended_survives_a_power_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, synced: bool
) -> None:
    folder = tmp_path / "tasks" / TASK
    folder.mkdir(parents=True)
    power = Power(folder.parent, monkeypatch)
    shim.write_status(str(folder), synced=synced, state="ended", code=3)
    power.cut()
    status = TaskDirectory(folder).status()
    assert (status.state, status.code) == (("ended", 3) if synced else ("", 0))


async def test_a_task_that_lives_with_an_unreadable_status_is_ended(bench: Bench) -> None:
    bench.start("sleep", "100")
    await bench.reached(types.TASK_STATE_RUNNING)
    directory = taskdir.directory(bench.state_dir, TASK)
    (directory.path / "status").write_bytes(b"")
    assert await _adopted(bench) == types.TASK_STATE_FAILED
    assert not directory.is_alive()


async def test_a_file_among_the_tasks_is_none(bench: Bench) -> None:
    (bench.state_dir / "tasks").mkdir()
    (bench.state_dir / "tasks/stray").touch()
    await bench.executor.adopt()
    assert not bench.executor.statuses()


@pytest.mark.parametrize("method", ["_begin", "_follow_shim"])
async def test_what_nobody_expected_ends_the_task_with_the_reason(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def fail(*_: object) -> None:
        raise KeyError("surprise")

    monkeypatch.setattr(bench.executor, method, fail)
    bench.start("sleep", "100")
    assert "KeyError('surprise')" in (await bench.reached(types.TASK_STATE_FAILED)).message
    bench.executor.forget(TASK)
    await bench.until(lambda: TASK not in bench.executor.statuses())


async def test_the_same_for_a_task_that_is_adopted(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.start("sleep", "100")
    await bench.reached(types.TASK_STATE_RUNNING)

    async def fail(*_: object) -> None:
        raise KeyError("surprise")

    monkeypatch.setattr(Executor, "_watch_start", fail)
    assert await _adopted(bench) == types.TASK_STATE_FAILED
    assert "KeyError('surprise')" in bench.status().message
    directory = taskdir.directory(bench.state_dir, TASK)
    async with asyncio.timeout(TIMEOUT_S):
        while directory.is_alive():  # noqa: ASYNC110 - a lock says nothing
            await asyncio.sleep(0.01)


async def test_a_task_that_runs_has_left_no_secret_in_its_worker(bench: Bench) -> None:
    secret = types.FileReference(id="s", name="password", target="/run/secrets/password")
    bench.start("sleep", "100", blobs={"s": PASSWORD}, secrets=[secret])
    await bench.reached(types.TASK_STATE_RUNNING)
    gc.collect()
    assert [each for each in gc.get_objects() if isinstance(each, TaskSpec)] == []


async def test_two_volumes_removed_at_once(bench: Bench) -> None:
    for name in ("a", "b"):
        (bench.state_dir / "volumes" / name / "deep").mkdir(parents=True)
    assert await asyncio.gather(*map(bench.executor.remove_volume, "ab")) == [True, True]
    assert list((bench.state_dir / "volumes").iterdir()) == []


async def test_files_that_cannot_be_removed_do_not_keep_a_task(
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
    """One that does not answer until it is told to."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.asked = threading.Event()

    def slowed(self, function: Callable[..., object]) -> Callable[..., object]:
        def slow(*arguments: object) -> object:
            self.asked.set()
            assert self.answers.wait(TIMEOUT_S)
            return function(*arguments)

        return slow


async def test_a_start_that_hangs_is_given_up_when_the_task_is_not_wanted(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("swarmnet.worker.orchestrator.process.shims.KILL_MARGIN_S", 0.1)
    disk, went_on = Disk(), tmp_path.parent / "went-on"
    monkeypatch.setattr(bench.executor, "_begin", disk.slowed(bench.executor._begin))
    bench.start("touch", str(went_on), grace_s=0)
    await asyncio.to_thread(disk.asked.wait, TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        await bench.executor.forget_all()
    disk.answers.set()
    directory = taskdir.directory(bench.state_dir, TASK)
    async with asyncio.timeout(TIMEOUT_S):
        await bench.executor._jobs.finish()
    assert not directory.path.exists()
    assert not went_on.exists()


async def test_a_start_that_takes_long_says_what_it_waits_for(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_waits, "LONG_S", 0.01)
    disk = Disk()
    monkeypatch.setattr(bench.executor, "_begin", disk.slowed(bench.executor._begin))
    bench.start("true")
    await bench.until(lambda: bench.status().message == "preparing its files and mounts")
    assert bench.status().state == types.TASK_STATE_PREPARING
    disk.answers.set()
    assert (await bench.reached(types.TASK_STATE_COMPLETE)).message == ""


async def test_work_that_hangs_holds_up_nobody_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "_TURN_S", 0.05)
    beside, hang = Threads(at_once=2), threading.Event()
    stuck = [asyncio.create_task(beside.run(hang.wait, TIMEOUT_S)) for _ in range(6)]
    async with asyncio.timeout(TIMEOUT_S / 2):
        assert await beside.run(sum, (1, 2)) == 3
        with pytest.raises(ZeroDivisionError):
            await beside.run(divmod, 1, 0)
        await asyncio.to_thread(lambda: None)
    assert not any(each.done() for each in stuck)
    hang.set()
    assert await asyncio.gather(*stuck) == [True] * 6


def beside(function: Callable[..., object]) -> Callable[..., object]:
    """The function, which is not to be called on the event loop: a disk may not answer."""

    def checked(*arguments: object) -> object:
        assert threading.current_thread() is not threading.main_thread()
        return function(*arguments)

    return checked


async def test_the_event_loop_waits_for_no_disk_of_images_or_volumes(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(images, "_is_plain", beside(images._is_plain))
    monkeypatch.setattr(NamedVolumes, "list", beside(NamedVolumes.list))
    root = tmp_path / "images/tool/rootfs"
    root.mkdir(parents=True)
    store = ImageStore(root.parents[1], tmp_path / "unpacked")
    assert (await store.prepare("tool", TASK)).root == root
    store.release(TASK)

    async def changed() -> None:
        return

    service = ImageService(store, changed)
    assert not (await service.manage(ImagesQuestion(remove="tool"))).images
    assert not await bench.executor.remove_volume("data")
