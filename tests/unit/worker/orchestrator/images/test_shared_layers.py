"""Tests that images share their layers, and that unneeded ones are collected."""

import asyncio
import errno
import hashlib
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from tarfile import LNKTYPE
from unittest.mock import AsyncMock, Mock

import pytest
from tests.unit.image_layouts import Layer, Layout, file, folder, link, pipe

from swarmnet.api.v1.images_pb2 import ImagesQuestion
from swarmnet.core.errors import FailedPrecondition, InUse
from swarmnet.host.registry import jobs
from swarmnet.host.system import stalls
from swarmnet.worker.orchestrator import slow_work
from swarmnet.worker.orchestrator.images import leftovers, merged, oci
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process import volumes
from swarmnet.worker.system.threads import Threads

pytestmark = pytest.mark.root
MIB = 1 << 20
LAYERS = (
    [file("d/gone"), file("d/kept", b"1"), file("d/opaque/old"), file("d/again/old"), file("d/flat/old")],
    [file("d/.wh.gone"), file("d/opaque/.wh..wh..opq"), link("alias", "/d"), file("d/flat")],
    [file("d/.wh.again"), file("d/again/new"), link("d/hard", "d/kept", LNKTYPE), folder("d/flat")],
    [file("alias/opaque/new")],
)
FILES = ["again/new", "hard", "kept", "opaque/new"]
"""The files that LAYERS leave in /d."""


def sh(script: str, at: Path) -> str:
    return subprocess.check_output(["sh", "-ec", script], cwd=at, text=True)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    sh("mkdir disk; mount -t tmpfs -o size=20m tmpfs disk", tmp_path)
    yield tmp_path / "disk"
    sh("umount -l disk", tmp_path)


@pytest.fixture
def store(disk: Path) -> ImageStore:
    return ImageStore(disk / "store", disk / "images")


def add(store: ImageStore, name: str, *layers: Layer, compressed: bool = False) -> Path:
    layout = Layout(store.folder / name)
    layout.finish(*(layout.layer(each, compressed=compressed) for each in layers), config={"Cmd": [name]})
    os.utime(layout.path, (0, len(os.listdir(store.folder))))
    return layout.path


def names(store: ImageStore) -> list[str]:
    return [each.name for each in store.stored()]


@pytest.mark.parametrize("on_overlayfs", [False, True])
async def test_volume_is_filled_from_all_layers(store: ImageStore, disk: Path, on_overlayfs: bool) -> None:
    if on_overlayfs:
        sh("mkdir l u w images; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay images", disk)
    add(store, "app", *LAYERS)
    root = (await store.prepare("app", "task")).root
    volumes.prepare(disk / "v", merged.entry_at(root, merged.resolve(root, "alias")), (0, 0), durable=False)
    assert sorted(sh("find v ! -type d -printf '%P '", disk).split()) == FILES
    assert not merged.is_opaque(disk / "v/again")


async def test_ten_releases_take_little_more_space_than_one(store: ImageStore, disk: Path) -> None:
    used = []
    for number in range(10):
        layers = [file("base", bytes(MIB))], [file("library", bytes(MIB))], [file("version", b"%d" % number)]
        store.put({f"app:{number}": add(store, ".new", *layers)})
        await store.prepare(f"app:{number}", "task")
        await store.sweep()
        used.append(shutil.disk_usage(disk).used)
    assert used[-1] < 1.2 * used[0]
    assert all(4 * MIB < each.shared_bytes < each.size_bytes < used[0] for each in store.stored())
    store.release("task")
    assert (await store.prune(loaded=True))[1] == pytest.approx(used[-1], rel=0.1)


async def test_images_with_common_layers_unpack_together(store: ImageStore, disk: Path) -> None:
    for name in "abc":
        add(store, name, *LAYERS, [file(name)])
    await asyncio.gather(*(store.prepare(name, name) for name in "abc"))
    assert len(os.listdir(disk / "images")) == len(LAYERS) + 3


async def test_adopted_task_keeps_its_lower_layers(store: ImageStore, disk: Path) -> None:
    layout = add(store, "app", *LAYERS)
    later = ImageStore(store.folder, disk / "images")
    later.hold("task", (await store.prepare("app", "task")).root)
    with pytest.raises(InUse):
        later.remove("app")
    shutil.rmtree(layout)
    await later.sweep()
    assert len(os.listdir(disk / "images")) == len(LAYERS)


@pytest.mark.parametrize("renames", [1, 3])
async def test_interrupted_sweep_leaves_no_layer_without_its_base(
    store: ImageStore, monkeypatch: pytest.MonkeyPatch, renames: int
) -> None:
    add(store, "app", *LAYERS)
    await store.prepare("app", "task")
    store.release("task")
    store.remove("app")
    allowed = [os.rename] * renames
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", lambda *paths: allowed.pop()(*paths))  # noqa: PLW0108
        with pytest.raises(IndexError):
            await store.sweep()
    add(store, "app", *LAYERS)
    root = (await store.prepare("app", "task")).root
    assert merged.file_at(root, "alias/kept")
    assert all(map(Path.is_dir, merged.entry_at(root, root)))


async def test_pipes_of_all_layers_reach_a_volume(store: ImageStore, disk: Path) -> None:
    log = pipe("d/log", 0o620)
    log[0].uid = 7
    add(store, "app", [log, pipe("d/gone"), file("d/new")], [file("d/.wh.gone"), pipe("d/new")])
    root = (await store.prepare("app", "task")).root
    volumes.prepare(disk / "v", merged.entry_at(root, root / "d"), (0, 0), durable=False)
    assert sh("stat -c %n:%A:%u v/*", disk).split() == ["v/log:prw--w----:7", "v/new:prw-rw-rw-:0"]


def unpack_as_released(layout: Path, cache: Path) -> Path:
    """Create a tree under the key that earlier releases gave the image."""
    digests = (digest for digest, _ in oci.read(layout).layers)
    root = cache / hashlib.sha256("\n".join(("2", *digests)).encode()).hexdigest() / "rootfs"
    root.mkdir(parents=True)
    return root


async def test_tree_of_an_earlier_release_serves_only_its_tasks(store: ImageStore, disk: Path) -> None:
    old = unpack_as_released(add(store, "app", [file("a"), pipe("log")]), disk / "images")
    store.hold("adopted", old)
    assert ((await store.prepare("app", "new")).root / "log").is_fifo()
    await store.sweep()
    assert old.exists()
    store.release("adopted")
    await store.sweep()
    assert not old.exists()


async def test_oldest_unneeded_pulls_are_collected_until_there_is_room(store: ImageStore) -> None:
    add(store, "running@sha256:0", [file("a")])
    await store.prepare("running", "task")
    for name in ("loaded", *(f"app@sha256:{number}" for number in range(5))):
        add(store, name, [file("a", bytes(3 * MIB))])
    before = set(names(store))
    await store.sweep()
    assert set(names(store)) == before, "no manager has said what is needed"
    store.keep(["app@sha256:0"])
    await store.sweep()
    assert before - set(names(store)) == {"app@sha256:1"}


async def test_image_that_does_not_fit_displaces_only_unneeded_ones(store: ImageStore) -> None:
    add(store, "old@sha256:0", [file("a", bytes(12 * MIB))])
    add(store, "new@sha256:0", [file("a")], [file("b", bytes(12 * MIB))], compressed=True)
    store.keep(["old"])
    with pytest.raises(FailedPrecondition, match="not enough disk space"):
        await store.prepare("new", "task")
    store.keep([])
    await store.prepare("new", "task")
    assert names(store) == ["new@sha256:0"]


async def test_nothing_is_collected_before_a_manager_answers(store: ImageStore) -> None:
    add(store, "old:1@sha256:0", [file("a", bytes(12 * MIB))])
    add(store, "old:2@sha256:0", [file("a")])
    add(store, "new@sha256:0", [file("b", bytes(12 * MIB))], compressed=True)
    store.keep_all()
    with pytest.raises(FailedPrecondition, match="not enough disk space"):
        await store.prepare("new", "task")
    with pytest.raises(FailedPrecondition, match="cannot prune"):
        await store.prune()
    store.keep(None)
    await store.prepare("new", "task")
    assert names(store) == ["new@sha256:0", "old:2@sha256:0"]


async def test_lookup_in_an_outage(store: ImageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "resolve", AsyncMock(side_effect=jobs.RegistryDown("status 503")))
    for name in ("loaded", "app@sha256:1"):
        add(store, name, [file("a")])
    for name, digest in {"host": "", "loaded": "", "a b": "", "app@sha256:2": "sha256:2"}.items():
        assert await store.look_up(name) == (digest, "")
    warning = "cannot look up image app: status 503. Using the last known digest, sha256:1"
    assert await store.look_up("app") == ("sha256:1", warning)
    with pytest.raises(FailedPrecondition, match="cannot be pulled: status 503"):
        await store.look_up("other")


async def test_previous_version_is_kept_without_a_list_from_a_manager(store: ImageStore) -> None:
    for number in range(3):
        add(store, f"app:{number}@sha256:0", [file(str(number))])
    await store.prepare("app:2", "task")
    assert (await store.prune())[0] == ["app:0@sha256:0"]


async def test_removal_by_id_and_by_a_moved_tag(store: ImageStore) -> None:
    for number in range(3):
        add(store, f"app@sha256:{number}", [file(str(number))])
    await store.prepare("app", "task")
    assert store.remove(store.stored()[1].id[7:19]) == ["app@sha256:1"]
    assert store.remove("app") == ["app@sha256:0"]


async def test_leftovers_are_deleted_unless_a_worker_is_writing(store: ImageStore) -> None:
    left, blobs = leftovers.temporary_folder(store.folder), store.folder / leftovers.BLOBS
    async with leftovers.writing(store.folder, Threads()):
        sh(
            f"mkdir {left} {blobs}; cd {blobs}; touch -d 2020-01-01 old; touch new; ln new {left}",
            store.folder,
        )
        await store.sweep()
        assert left.exists()
    await store.sweep()
    assert (left.exists(), os.listdir(blobs)) == (False, ["new"])


async def test_removal_needs_no_room_for_a_new_name(store: ImageStore, disk: Path, monkeypatch) -> None:
    named = volumes.NamedVolumes(disk / "volumes")
    folders = add(store, "app", [file("a")]), named.make("data", {})
    monkeypatch.setattr(Path, "rename", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert (await store.prune(loaded=True))[0] == ["app"]
    assert named.mark_removed("data", lambda: False)
    assert not any(map(os.path.exists, folders))


async def test_removal_on_a_stalled_disk_fails(store: ImageStore, monkeypatch) -> None:
    add(store, "app", [file("a")])
    thawed = threading.Event()
    for name in "rename", "utime":
        monkeypatch.setattr(os, name, lambda *_: thawed.wait())
    for module, name in (slow_work, "_PAUSE_S"), (stalls, "STALL_TIMEOUT_S"), (stalls, "SAMPLE_S"):
        monkeypatch.setattr(module, name, 0.01)
    with pytest.raises(FailedPrecondition, match="has stalled"):
        await ImageService(store, AsyncMock()).manage(ImagesQuestion(remove="app"))
    thawed.set()
