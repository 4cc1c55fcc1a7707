"""Tests that a failed load keeps the stored images, and that no deletion reaches into a mount point."""

import asyncio
import ctypes
import errno
import itertools
import os
import subprocess
import threading
from contextlib import contextmanager, suppress

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.image_layouts import file
from tests.unit.worker.orchestrator.images.test_image_loading import (
    docker_archive,
    load,
    service,
    store,
    tmp_path,
)

from swarmnet.api.v1.images_pb2 import ImagesQuestion
from swarmnet.core.errors import InUse
from swarmnet.host.system.libc import libc
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes

pytestmark = pytest.mark.root
__all__ = ["service", "store", "tmp_path"]
NEW = [file("new", b"new")]


def indexes(store):
    return {each.parent.name: each.read_bytes() for each in store.folder.glob("[!.]*/index.json")}


@pytest.mark.parametrize("can_exchange", [True, False])
async def test_load_that_fails_at_any_step_keeps_all_images(service, store, monkeypatch, can_exchange):
    await load(service, docker_archive("a:1", "b"))
    before, left = indexes(store), 0

    def failing(function):
        def call(*arguments):
            nonlocal left
            if not str(arguments[0]).endswith("/shared"):  # sharing blobs is optional
                seen.append({name[0] for name in indexes(store)})
                if (left := left - 1) == 0:
                    raise OSError(errno.EIO, "injected")
            return function(*arguments)

        return call

    def unsupported(*_):
        ctypes.set_errno(errno.EINVAL)
        return -1

    seen = []
    monkeypatch.setattr(os, "rename", failing(os.rename))
    monkeypatch.setattr(os, "fsync", failing(os.fsync))
    monkeypatch.setattr(libc, "renameat2", failing(libc.renameat2) if can_exchange else unsupported)
    for step in itertools.count(1):
        left = step
        if (await load(service, docker_archive("a:1", "b:latest", layer=NEW))).done:
            break
        await service.sweep()
        assert indexes(store) == before
    assert step > 4
    assert indexes(store).keys() == {"a:1", "b:latest"}
    assert not set(indexes(store).values()) & set(before.values())
    if can_exchange:  # a kill at any of these steps leaves an image under each name
        assert all(each == {"a", "b"} for each in seen)


async def test_load_that_is_refused_for_one_name_replaces_no_other(service, store):
    await load(service, docker_archive("a"))
    before = indexes(store)
    (store.folder / "b/rootfs").mkdir(parents=True)
    await store.prepare("b", "task")
    assert "image b is in use" in (await load(service, docker_archive("a", "b", layer=NEW))).error
    assert indexes(store) == before


async def test_stopping_worker_completes_a_replacement_that_has_begun(service, store, monkeypatch):
    await load(service, docker_archive("a"))
    reached, proceed, link = threading.Event(), threading.Event(), os.link

    def slow(*arguments):
        reached.set()
        proceed.wait(TIMEOUT_S)
        link(*arguments)

    monkeypatch.setattr(os, "link", slow)
    loading = asyncio.create_task(load(service, docker_archive("a", layer=NEW)))
    await until(reached.is_set)
    loading.cancel()
    closing = asyncio.create_task(service.close())
    await asyncio.wait({closing}, timeout=0.2)  # a chance to delete too early
    proceed.set()
    await closing
    assert ((await store.prepare("a", "task")).root / "new").exists()


@contextmanager
def host_files_at(point, tmp_path):
    """Bind a directory of the same file system at `point`, and check that its file survives the block."""
    (source := tmp_path / "host").mkdir()
    (source / "data").touch()
    point.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "--bind", source, point], check=True)
    descriptor = os.open(point, os.O_PATH)  # follows a rename
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", os.readlink(f"/proc/self/fd/{descriptor}")], check=True)
        os.close(descriptor)
        assert (source / "data").exists()


async def test_image_with_a_mount_is_not_removed_pruned_or_replaced(service, store, tmp_path):
    with host_files_at(store.folder / "a/rootfs/my home", tmp_path):
        with pytest.raises(InUse, match=r"mounted at .*/my home"):
            await service.manage(ImagesQuestion(remove="a"))
        assert await store.prune(loaded=True) == ([], 0)
        assert "mounted at" in (await load(service, docker_archive("a"))).error
    assert not (await service.manage(ImagesQuestion(remove="a"))).images


@pytest.mark.parametrize("folder", ["store/.removed-1", "unpacked/unused"])
async def test_sweep_spares_a_mount(store, tmp_path, folder):
    with host_files_at(tmp_path / folder / "rootfs/mnt", tmp_path):
        await store.sweep()


def test_task_directory_with_a_mount_stays_until_it_is_unmounted(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    task = taskdir.directory(tmp_path / "link", "t1")
    with host_files_at(task.path / "volume-0", tmp_path), suppress(OSError):
        task.remove()
    task.remove()
    assert not task.path.exists()


@pytest.mark.parametrize("point", ["", "wal"])
def test_volume_with_a_mount_is_not_removed(tmp_path, point):
    volumes = NamedVolumes(tmp_path / "volumes")
    with host_files_at(volumes.make("db", {}) / point, tmp_path), pytest.raises(InUse, match="mounted at"):
        volumes.mark_removed("db", lambda: False)
    assert volumes.mark_removed("db", lambda: False)
