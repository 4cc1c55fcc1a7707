"""Low disk space is reported once, and so is its end."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmnet.host.system import disk
from swarmnet.worker.session.disk_watch import DiskWatch


def test_low_space_warning_has_hysteresis(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[str] = []
    free = 200
    monkeypatch.setattr(disk, "room", lambda folder: disk.DiskSpace(free << 20, 100 << 20))
    watch = DiskWatch(tmp_path, lambda: reported.append(watch.warning))
    for free in (150, 99, 50, 105, 98, 120, 105):  # noqa: B007 - read by the patched disk.room
        watch.check()
    assert reported == [f"less than 100 MiB are free on the disk of {tmp_path}", ""]
