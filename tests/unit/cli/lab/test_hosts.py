"""Tests of a lab's host plan and scratch directories."""

import os
import tempfile
from pathlib import Path

import pytest

from swarmnet.cli.lab import capacity, hosts, scratch
from swarmnet.core.errors import InvalidArgument


def test_names_and_addresses_follow_the_kinds() -> None:
    planned = hosts.plan(2, 1, ["attacker"])
    assert [(site.name, site.kind, site.address) for site in planned] == [
        ("m1", "manager", "10.133.0.11"),
        ("m2", "manager", "10.133.0.12"),
        ("w1", "worker", "10.133.0.21"),
        ("attacker", "bare", "10.133.0.31"),
    ]


@pytest.mark.parametrize(
    ("managers", "workers", "bare"),
    [
        (11, 0, []),
        (0, 101, []),
        (0, 100, [f"h{n}" for n in range(111)]),
        (1, 0, ["m1"]),
        (0, 0, ["a", "a"]),
        (0, 0, ["../x"]),
        (0, 0, ["underlay"]),
    ],
)
def test_invalid_host_plans_are_rejected(managers: int, workers: int, bare: list[str]) -> None:
    with pytest.raises(InvalidArgument):
        hosts.plan(managers, workers, bare)


def test_abandoned_directory_is_removed_and_locked_one_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    abandoned, being_made = tmp_path / "lab-abandoned", tmp_path / "lab-new"
    for folder in (abandoned, being_made):
        folder.mkdir()
    (abandoned / ".lock").touch()
    with scratch.folder("lab-") as held:
        with scratch.folder("lab-"):
            assert held.exists()
        assert not abandoned.exists()
        assert being_made.exists()
    assert sorted(os.listdir(tmp_path)) == ["lab-new"]


@pytest.mark.parametrize(("workers", "bare", "first_bare"), [(10, 200, 31), (11, 1, 32), (100, 110, 121)])
def test_other_hosts_move_only_for_more_than_ten_workers(workers, bare, first_bare):
    planned = hosts.plan(10, workers, [f"h{n}" for n in range(bare)])
    assert [site.address for site in planned] == [f"10.133.0.{n}" for n in range(11, first_bare + bare)]


def test_only_a_large_lab_gets_a_larger_guest():
    assert [capacity.guest_memory_bytes(each) >> 30 for each in (0, 12, 41, 101)] == [3, 3, 8, 18]


def test_only_a_large_lab_raises_the_neighbour_limits_or_says_how(tmp_path):
    (folder := tmp_path / "net/ipv4/neigh/default").mkdir(parents=True)
    soft, hard, said = folder / "gc_thresh2", folder / "gc_thresh3", []
    soft.write_text("512")
    hard.write_text("65536")
    capacity.raise_neighbour_limits(16, said.append, tmp_path)
    assert (soft.read_text(), said) == ("512", [])
    capacity.raise_neighbour_limits(100, said.append, tmp_path)
    assert (soft.read_text(), hard.read_text(), len(said)) == ("40000", "65536", 1)
    hard.unlink()
    capacity.raise_neighbour_limits(100, said.append, tmp_path)
    assert "`sysctl -w net.ipv4.neigh.default.gc_thresh3=40000`" in said[1]
