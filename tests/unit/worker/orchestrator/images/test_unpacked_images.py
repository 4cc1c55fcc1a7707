"""Tests that images are unpacked once, atomically, and deleted when unused."""

import asyncio
import os
import stat
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.support.power import Power
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.image_layouts import Layout, file

from swarmnet.worker.orchestrator.images import oci, unpacked_images, unpacking
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process.programs import program

pytestmark = pytest.mark.root
FILES = 100


def make(store: Path, name: str, content: bytes = b"x") -> Layout:
    layout = Layout(store / name)
    layout.finish(layout.layer([file(f"{number:03}", content) for number in range(FILES)]))
    return layout


def is_complete(root: Path) -> bool:
    return len(os.listdir(root)) == FILES


class Bench:
    def __init__(self, folder: Path) -> None:
        self.folder, self.unpacked = folder / "store", folder / "unpacked"
        self.store = ImageStore(self.folder, self.unpacked)

    async def prepare(self, name: str, task: str = "task") -> Path:
        return (await self.store.prepare(name, task)).root

    def entries(self) -> list[str]:
        return sorted(os.listdir(self.unpacked)) if self.unpacked.exists() else []


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """Use a tmpfs, because unpacking ends with syncfs, which is slow on a disk that others write to."""
    with TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture
async def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


async def test_tasks_that_start_together_unpack_their_image_once(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = []
    run = unpacked_images._run

    async def counted(command: list[str]) -> None:
        runs.append(command)
        await run(command)

    monkeypatch.setattr(unpacked_images, "_run", counted)
    make(bench.folder, "web")
    make(bench.folder, "db", b"other")
    names = ["web", "db"] * 8
    roots = await asyncio.gather(*(bench.prepare(name, f"t{n}") for n, name in enumerate(names)))
    assert all(map(is_complete, roots))
    assert (len(set(roots)), len(runs), len(bench.entries())) == (2, 2, 2)
    await bench.prepare("web", "later")
    assert len(runs) == 2


async def test_omitted_parent_directories_are_world_readable(bench: Bench) -> None:
    layout = Layout(bench.folder / "web")
    layout.finish(layout.layer([file("opt/app/run")]))
    umask = os.umask(0o077)  # the worker's umask
    try:
        root = await bench.prepare("web")
    finally:
        os.umask(umask)
    assert [stat.S_IMODE((root / each).stat().st_mode) for each in ("", "opt", "opt/app")] == [0o755] * 3


async def test_cancelling_one_waiter_does_not_affect_others(bench: Bench) -> None:
    make(bench.folder, "web")
    first, second = (asyncio.create_task(bench.prepare("web", name)) for name in ("a", "b"))
    while not first.done() and not bench.entries():  # noqa: ASYNC110 - a subprocess creates it
        await asyncio.sleep(0.001)
    first.cancel()
    assert is_complete(await second)


async def test_unpacking_is_cancelled_with_its_last_waiter(bench: Bench) -> None:
    make(bench.folder, "web")
    only = asyncio.create_task(bench.prepare("web"))
    while not only.done() and not bench.entries():  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    only.cancel()
    await asyncio.wait((only,))
    await until(lambda: not any(each.startswith(".new-") for each in bench.entries()), every_s=0.001)
    assert is_complete(await bench.prepare("web"))


@pytest.mark.parametrize("after", [0, 1, FILES // 2, FILES])
async def test_killed_unpacking_leaves_complete_tree_or_none(bench: Bench, after: int) -> None:
    layout = make(bench.folder, "web")
    contents = oci.read(layout.path)
    bench.unpacked.mkdir()
    attempt, target = bench.unpacked / ".new-1", bench.unpacked / contents.key
    words = [str(layout.path), str(attempt), *contents.layers[0]]
    process = subprocess.Popen([*program("swarmnet.worker.orchestrator.images.unpacking"), *words])  # noqa: ASYNC220
    _until(lambda: process.poll() is not None or _count(attempt / "tree" / unpacking.ROOT) >= after)
    process.kill()
    process.wait()
    assert not target.exists() or is_complete(target / unpacking.ROOT)
    assert is_complete(await bench.prepare("web"))
    await bench.store.sweep()
    assert bench.entries() == [contents.key]


def _until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < end


def _count(folder: Path) -> int:
    try:
        return len(os.listdir(folder))
    except FileNotFoundError:
        return -1


def test_tree_is_synced_before_it_is_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    layout = make(tmp_path, "web")
    attempt, target, order = tmp_path / "new", tmp_path / oci.read(layout.path).key, []

    def note(name: str) -> Callable[[int], None]:
        def sync(descriptor: int) -> None:
            order.append((name, os.readlink(f"/proc/self/fd/{descriptor}"), target.exists()))

        return sync

    monkeypatch.setattr(unpacking, "syncfs", note("all"))
    monkeypatch.setattr(os, "fsync", note("name"))
    unpacking.unpack(layout.path, attempt, oci.read(layout.path).layers)
    assert order == [("all", str(attempt / "tree"), False), ("name", str(tmp_path), True)]


async def test_sweep_deletes_only_unused_trees(bench: Bench) -> None:
    await bench.store.sweep()
    for version in range(4):
        make(bench.folder, f"web{version}", b"%d" % version)
        await bench.prepare(f"web{version}", f"task{version}")
    for version in range(1, 4):
        (bench.folder / f"web{version}").rename(bench.folder / f".gone{version}")
    await bench.store.sweep()
    assert len(bench.entries()) == 4, "tasks use them"
    for version in range(3):
        bench.store.release(f"task{version}")
    await bench.store.sweep()
    assert len(bench.entries()) == 2, "one is in the store, and a task uses the other"


async def test_sweep_keeps_trees_of_adopted_tasks(bench: Bench, tmp_path: Path) -> None:
    for name in ("a", "b"):
        make(bench.folder, name, name.encode())
    kept, _ = await bench.prepare("a", "a"), await bench.prepare("b", "b")
    for name in ("a", "b"):
        (bench.folder / name).rename(bench.folder / f".{name}")
    (bench.unpacked / ".new-left").mkdir()
    (bench.unpacked / ("0" * 64) / "rootfs").mkdir(parents=True)  # a key of an earlier release
    later = Bench(tmp_path)
    later.store.hold("a", kept)
    later.store.hold("c", Path("/"))
    await later.store.sweep()
    assert later.entries() == [kept.parent.name]


async def test_image_can_return_during_a_sweep(bench: Bench) -> None:
    layout = make(bench.folder, "web")
    for _ in range(3):
        await bench.prepare("web")
        bench.store.release("task")
        layout.path.rename(bench.folder / ".web")
        sweeping = asyncio.create_task(bench.store.sweep())
        await asyncio.sleep(0)
        (bench.folder / ".web").rename(layout.path)
        assert is_complete(await bench.prepare("web"))
        await sweeping
        assert is_complete(await bench.prepare("web"))
        bench.store.release("task")


async def test_half_deleted_tree_does_not_return_after_a_power_failure(bench, monkeypatch):
    (bench.unpacked / ("a" * 64)).mkdir(parents=True)
    power = Power(bench.unpacked, monkeypatch)
    power.sync_all()
    await bench.store.sweep()
    assert power.survivors("a") == {}
