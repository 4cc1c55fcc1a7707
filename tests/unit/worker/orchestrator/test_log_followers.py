"""Rotated segments stay on the disk only while a follower needs them."""

import asyncio
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.worker.orchestrator import log_followers
from swarmnet.worker.orchestrator.log_followers import LogFollowers, hold_path
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.shim import tasklog


@pytest.fixture(autouse=True)
def any_disk_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasklog, "_KEPT_FREE_BYTES", 0)


def burst(state_dir: Path) -> str:
    """Start a task that fills ten segments of 100 bytes, and return its directory."""
    (folder := taskdir.directory(state_dir, "t").path).mkdir(parents=True)
    writer = tasklog.Writer(
        str(folder), 100, link_prefix="", attributes="", hold=str(hold_path(state_dir, "t"))
    )
    writer.feed("o", b"line\n" * 100, 1)
    return str(folder)


async def test_segments_go_once_the_slowest_follower_has_passed_them(tmp_path: Path) -> None:
    followers = LogFollowers(tmp_path)
    for name in ("fast", "slow"):
        await followers.advance(name, {"t": 0})
    folder = burst(tmp_path)
    for name, position, oldest in (("fast", 1000, 0), ("slow", 350, 300), ("slow", None, 900)):
        await followers.advance(name, {"t": position})
        assert tasklog.segments(folder)[0] == oldest
    await followers.close()
    assert not hold_path(tmp_path, "t").exists()


@pytest.mark.parametrize("is_restarted", [False, True], ids=["stalled follower", "killed worker"])
async def test_abandoned_hold_is_released(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    monkeypatch.setattr(log_followers, "_LEASE_S", 0)
    monkeypatch.setattr(log_followers, "_SWEEP_S", 0)
    followers = LogFollowers(tmp_path)
    await followers.advance("reader", {"t": 0})
    folder = burst(tmp_path)
    assert tasklog.segments(folder)[0] == 0
    sweeping = asyncio.create_task((LogFollowers(tmp_path) if is_restarted else followers).run())
    async with asyncio.timeout(TIMEOUT_S):
        while tasklog.segments(folder) != [900, 1000]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    sweeping.cancel()
