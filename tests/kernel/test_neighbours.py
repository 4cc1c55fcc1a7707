"""A worker raises the host's neighbour table limits so that all tasks fit."""

from pathlib import Path

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import Lab

from swarmnet.worker.network.datapath import writer
from swarmnet.worker.network.overlay import neighbours


def settings(sysctl: Path, version: str, *values: int) -> list[Path]:
    folder = sysctl / version / "neigh/default"
    folder.mkdir(parents=True)
    files = [folder / f"gc_thresh{number}" for number in (1, 2, 3)]
    for file, value in zip(files, values, strict=True):
        file.write_text(f"{value}\n")
    return files


def test_worker_raises_only_limits_that_are_too_low(
    lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = settings(tmp_path / "sysctl", "ipv4", 128, 512, 1024)
    large = settings(tmp_path / "sysctl", "ipv6", 128, 100_000, 200_000)
    monkeypatch.setattr(
        writer, "raise_neighbour_limits", lambda: neighbours.raise_neighbour_limits(tmp_path / "sysctl")
    )
    monkeypatch.setattr(writer, "limit_settings", lambda: neighbours.limit_settings(tmp_path / "sysctl"))
    host = lab.host("w1")
    assert [int(each.read_text()) for each in old] == [8192, 49152, 65536]
    old[2].write_text("1024\n")  # as `sysctl --system` does
    assert host.run(host.datapath.reconcile()).repairs == {"": "neighbour table limit restored: 1"}
    assert [int(each.read_text()) for each in old] == [8192, 49152, 65536]
    assert [int(each.read_text()) for each in large] == [8192, 100_000, 200_000]


def test_missing_sysctls_cause_no_warning(tmp_path: Path) -> None:
    with capture_logs() as logs:
        neighbours.raise_neighbour_limits(tmp_path)
    assert logs == []


def test_unwritable_sysctl_is_logged_once(tmp_path: Path) -> None:
    for file in settings(tmp_path, "ipv4", 128, 512, 1024):
        file.unlink()
        file.mkdir()  # not even root can write to a directory
    neighbours._warn.cache_clear()
    with capture_logs() as logs:
        for _ in range(2):
            neighbours.raise_neighbour_limits(tmp_path)
    assert len(logs) == 3
    assert {each["setting"] for each in logs} == {f"net.ipv4.neigh.default.gc_thresh{n}" for n in (1, 2, 3)}
