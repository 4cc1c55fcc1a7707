"""The condition "cannot run tasks" and the disk warning follow the host's probes."""

import asyncio
import errno
import os
import sys
import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.test_worker_local import Host

from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.system import disk, stalls
from swarmnet.worker.orchestrator import host_health
from swarmnet.worker.orchestrator.docker import data_root


@pytest.fixture
def space(monkeypatch):
    """The figures of a disk of 2,000 MiB and 20,000 inodes."""
    figures = SimpleNamespace(f_frsize=1 << 20, f_blocks=2000, f_bavail=1000, f_files=20_000, f_favail=9000)
    monkeypatch.setattr(os, "statvfs", lambda _: figures)
    return figures


@pytest.fixture
def config(tmp_path, monkeypatch, space):
    """The configuration of a worker with an engine, whose probes need no privileges."""
    monkeypatch.setattr(host_health, "_POLL_S", 0.01)
    monkeypatch.setattr(host_health, "_RECOVERY_S", 0.0)
    return replace(Host(tmp_path).config, docker_host="unix:///unused")


@asynccontextmanager
async def watching(config):
    changed = asyncio.Event()
    health = host_health.ProbedHealth(config, changed.set)

    async def until(holds):
        async with asyncio.timeout(TIMEOUT_S):
            while not holds():
                await changed.wait()
                changed.clear()

    job = asyncio.create_task(health.run())
    try:
        yield health, until
    finally:
        await cancel_and_wait(job)


def failing(number):
    return Mock(side_effect=OSError(number, os.strerror(number)))


@pytest.mark.parametrize(
    ("number", "words"),
    [
        (errno.ENOSPC, "is full"),
        (errno.EDQUOT, "is full"),
        (errno.EROFS, "is read-only"),
        (errno.EIO, "Input/output error"),
        (errno.EMFILE, "file descriptors"),
    ],
)
async def test_failed_write_raises_the_condition_until_writes_work(config, monkeypatch, number, words):
    async with watching(config) as (health, until):
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", failing(number))
            await until(lambda: health.conditions)
            assert words in health.fault
            assert health.conditions[0].subject.startswith(f"{health.fault}\n")
        await until(lambda: not health.conditions)
        assert not await health.check()


async def test_stalled_write_raises_the_condition_until_it_returns(config, monkeypatch):
    thaw = threading.Event()
    monkeypatch.setattr(stalls, "STALL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(stalls, "SAMPLE_S", 0.01)
    monkeypatch.setattr(os, "fdatasync", lambda _: thaw.wait(TIMEOUT_S))
    async with watching(config) as (health, until):
        assert "is stalled" in await health.check()
        assert health.is_stalled
        thaw.set()
        await until(lambda: not health.fault)


@pytest.fixture
def engine(tmp_path, monkeypatch, space):
    """An engine whose data root is on another disk, with its own `space`."""
    (tmp_path / "docker/containers").mkdir(parents=True)
    made = SimpleNamespace(root=tmp_path / "docker", space=SimpleNamespace(**vars(space)))
    made.ask = AsyncMock(return_value=made.root)
    monkeypatch.setattr(data_root, "ask_data_root", made.ask)
    monkeypatch.setattr(os, "statvfs", lambda folder: made.space if folder == made.root else space)
    return made


async def test_engines_data_root_warns_and_raises_the_condition_although_the_engine_falls_silent(
    config, engine
):
    async with watching(config) as (health, until):
        engine.space.f_bavail = 50
        await until(lambda: health.warning)
        assert (health.warning, health.fault) == (
            f"less than 100 MiB are free on the disk of {engine.root}",
            "",
        )
        engine.ask.return_value, engine.space.f_favail = None, 0
        assert await health.check() == f"the disk of {engine.root} has run out of inodes"
        assert "docker system df" in health.conditions[0].subject
        engine.space.f_bavail, engine.space.f_favail = 1000, 9000
        await until(lambda: not health.conditions and not health.warning)


async def test_condition_ends_when_the_engine_moves_to_a_root_that_the_worker_cannot_see(config, engine):
    engine.space.f_favail = 0
    async with watching(config) as (health, until):
        await until(lambda: health.conditions)
        engine.ask.return_value = engine.root / "elsewhere"
        await until(lambda: not health.conditions)


async def test_condition_outlasts_one_good_probe_but_excuses_no_failed_start(config, space, monkeypatch):
    monkeypatch.setattr(host_health, "_RECOVERY_S", 3600)
    health = host_health.ProbedHealth(config, lambda: None)
    for free, is_found in ((0, True), (40, True), (9000, False)):
        space.f_favail = free
        assert bool(await health.check()) == is_found
        assert "inodes" in health.fault


async def test_nearly_full_disk_only_warns_and_with_hysteresis(config, space):
    reported = []
    health = host_health.ProbedHealth(config, lambda: reported.append(health.warning))
    for free in (150, 99, 0, 105, 98, 120, 105):  # at 0, root's reserve still takes the writes
        space.f_bavail = free
        assert not await health.check()
    assert reported == [f"less than 100 MiB are free on the disk of {config.state_dir}", ""]


async def test_image_is_refused_before_it_takes_the_inodes_that_tasks_need(config, space):
    space.f_favail = disk.KEPT_INODES - 1
    assert disk.room(config.state_dir).is_low
    assert not await host_health.ProbedHealth(config, lambda: None).check()


async def test_reports_name_the_largest_user_of_what_is_short(config, space):
    for folder in (task := config.state_dir / "tasks/abc/layer", volume := config.state_dir / "volumes/mail"):
        folder.mkdir(parents=True)
    (task / "big").write_bytes(os.urandom(3 << 20))
    for number in range(70):
        (volume / str(number)).symlink_to(task)
    async with watching(config) as (health, until):
        space.f_bavail = 50
        await until(lambda: "task abc, with at least 2 MiB" in health.warning)
        space.f_bavail, space.f_favail = 1000, 0
        await until(lambda: health.fault and "volume mail, with at least 64 files" in health.warning)
        assert "inodes" in health.fault
        assert health.warning.startswith("fewer than 1000 inodes are free")
        assert "volume mail" in health.conditions[0].subject


async def test_network_only_worker_gets_only_the_warning(config, space):
    space.f_favail = 0
    health = host_health.ProbedHealth(replace(config, network_only=True), lambda: None)
    assert not await health.check()
    assert "inodes" in health.warning


async def test_run_directory_is_probed(config):
    config.run_dir.rmdir()
    assert str(config.run_dir) in await host_health.ProbedHealth(config, lambda: None).check()


@pytest.mark.root
@pytest.mark.slow
async def test_missing_interpreter_raises_the_condition_until_a_trial_starts(config, monkeypatch):
    async with watching(replace(config, docker_host="")) as (health, until):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "executable", "/missing/python")
            assert "cannot run /missing/python" in await health.check()
        await until(lambda: not health.fault)
