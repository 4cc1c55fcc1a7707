"""Managers hear of a disk that is nearly full once, and once when there is room again."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmnet.host.system import disk
from swarmnet.worker.session.disk_watch import DiskWatch


def test_a_disk_that_fills_up_and_is_emptied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    free = 200
    monkeypatch.setattr(disk, "room", lambda folder: disk.DiskSpace(free << 20, 100 << 20))
    watch = DiskWatch(tmp_path, lambda: told.append(watch.warning))
    for free in (150, 99, 50, 105, 98, 120, 105):  # noqa: B007 - what the disk has
        watch.check()
    assert told == [f"less than 100 MiB are free on the disk of {tmp_path}", ""]
