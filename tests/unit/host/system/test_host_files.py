"""Atomic file replacement, and its result after a power loss."""

import os
import stat
from pathlib import Path

import pytest
from tests.support.power import Power

from swarmnet.host.system.files import replace_file


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    return tmp_path / "disk"


def test_durable_replacement_survives_power_loss(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk.mkdir()
    power = Power(disk, monkeypatch)
    path = disk / "state" / "deeper" / "file"
    for content in (b"first", b"second"):
        replace_file(path, content)
        power.cut()
        assert path.read_bytes() == content
    replace_file(path, b"third", durable=False)
    assert path.read_bytes() == b"third"
    power.cut()
    assert path.read_bytes() == b"second", "control: this write was not durable"


def test_replaced_file_is_owner_only_and_leaves_no_temporary(tmp_path: Path) -> None:
    path = tmp_path / "file.json"
    for _ in range(2):
        replace_file(path, b"x")
    assert [each.name for each in tmp_path.iterdir()] == ["file.json"]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_full_disk_leaves_the_old_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    replace_file(path, b"old")

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        replace_file(path, b"new")
    assert path.read_bytes() == b"old"
