from pathlib import Path

import pytest

from swarmnet.cli.lab import cgroups


@pytest.fixture(params=["version 1", "version 2"])
def trees(request: pytest.FixtureRequest, tmp_path: Path) -> list[Path]:
    root = tmp_path / "cgroup"
    if request.param == "version 2":
        root.mkdir()
        for name in ("cgroup.controllers", "cgroup.procs"):
            (root / name).touch()
        return [root]
    trees = [root / name for name in ("cpu", "memory", "pids", "unified")]
    for tree in trees:
        tree.mkdir(parents=True)
        (tree / "cgroup.procs").touch()
    return trees


def test_only_cgroups_of_ended_labs_are_removed(trees: list[Path], tmp_path: Path) -> None:
    root = tmp_path / "cgroup"
    for tree in trees:
        for name in ("swarmnet-lab-killed", "others"):
            (tree / name / "m1/swarmnet/task").mkdir(parents=True)
    with cgroups.lab_cgroups("swarmnet-lab-first", root):
        with cgroups.lab_cgroups("swarmnet-lab-second", root):
            for tree in trees:
                (tree / "swarmnet-lab-second/m1/swarmnet/task").mkdir(parents=True)
                assert labs(tree) == {"swarmnet-lab-first", "swarmnet-lab-second"}
        assert all(labs(tree) == {"swarmnet-lab-first"} for tree in trees)
    assert not any(labs(tree) for tree in trees)
    assert all((tree / "others/m1/swarmnet/task").exists() for tree in trees)


def test_a_lab_may_end_while_the_next_one_starts(
    trees: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ending lab removes its cgroups after the new one has listed them."""
    listed = Path.glob
    monkeypatch.setattr(
        Path, "glob", lambda tree, pattern: [*listed(tree, pattern), tree / "swarmnet-lab-ended"]
    )
    with cgroups.lab_cgroups("swarmnet-lab-first", tmp_path / "cgroup"):
        assert all((tree / "swarmnet-lab-first").exists() for tree in trees)


def labs(tree: Path) -> set[str]:
    return {group.name for group in tree.glob("swarmnet-lab-*")}
