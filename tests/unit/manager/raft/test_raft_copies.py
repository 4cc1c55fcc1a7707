"""A manager started on a copy of its Raft directory does not break the promises made since the copy."""

import errno
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.timeouts import NEVER_S
from tests.support.waiting import until
from tests.unit.raft_cluster import Cluster, Manager, cluster
from tests.unit.raft_replay import Net

from swarmnet.host.system import libc
from swarmnet.manager.raft.storage.anchor import is_copy, since, write_anchor
from swarmnet.manager.raft.storage.disk import REAL_DISK, File, RealDisk

pytestmark = pytest.mark.slow


@pytest.fixture
def net(tmp_path: Path) -> Iterator[Net]:
    """Return a cluster in which A leads and all managers have one entry."""
    net = Net("ABC", tmp_path)
    net["A"].campaign()
    net.settle()
    net["A"].put(b"known to all")
    net.settle()
    yield net
    net.close()


class FullDisk(RealDisk):
    """A disk on which creating a file fails with ENOSPC."""

    def create(self, path: Path) -> File:
        raise OSError(errno.ENOSPC, "No space left on device")


def copy(folder: Path, to: Path) -> None:
    """Replace `to` with a copy of `folder`, skipping temporary files that may vanish meanwhile."""
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(folder, to, ignore=shutil.ignore_patterns("*.new"))


def roll_back_b(net: Net, folder: Path) -> None:
    """Commit one more entry on A and B, then restore B's directory from before that entry."""
    net.kill("C")
    net["B"].kill()
    copy(folder / "B", folder / "backup")
    net.start("B")
    net["A"].connect("B")
    net.settle("AB")
    net["A"].put(b"agreed on")
    net.settle("AB")
    assert net["A"].acknowledged == [b"known to all", b"agreed on"]
    net.kill("B")
    copy(folder / "backup", folder / "B")


def elect(net: Net, names: str) -> list[str]:
    """Make these managers' election timers expire, and return the resulting leaders."""
    for _ in range(3):
        for name in names:
            net[name].miss_leader()
        net.settle(names)
    return [name for name in names if net[name].raft.leads]


def test_full_disk_keeps_the_existing_anchor(tmp_path: Path) -> None:
    write_anchor(REAL_DISK, tmp_path, 5)
    write_anchor(FullDisk(), tmp_path, 6)
    assert (since(REAL_DISK, tmp_path), is_copy(REAL_DISK, tmp_path)) == (5, False)


async def test_acknowledged_entry_survives_an_election_with_a_restored_manager(
    net: Net, tmp_path: Path
) -> None:
    roll_back_b(net, tmp_path)
    net.kill("A")
    net.start("B")
    net.start("C")
    assert elect(net, "BC") == []
    assert [each.node_id for each in net["B"].engine.candidacy.missing()] == ["A"]
    net.start("A")
    for other in "BC":
        net[other].connect("A")
    assert len(elect(net, "ABC")) == 1
    net.settle(rounds=10)
    assert all(net[name].applied == [b"known to all", b"agreed on"] for name in "ABC")
    assert not net["B"].engine.candidacy.missing()


async def test_all_managers_can_move_to_other_disks(net: Net, tmp_path: Path) -> None:
    net.kill("ABC")
    for name in "ABC":
        copy(tmp_path / name, tmp_path / "disk")
        copy(tmp_path / "disk", tmp_path / name)
    for name in "ABC":
        net.start(name)
    for name in "ABC":
        for other in "ABC".replace(name, ""):
            net[name].connect(other)
    assert len(elect(net, "ABC")) == 1
    net.settle(rounds=10)
    assert all(net[name].applied == [b"known to all"] for name in "ABC")


@pytest.mark.parametrize("size", [1, 2, 3])
async def test_manager_resumes_on_another_disk(tmp_path: Path, size: int) -> None:
    async with cluster(tmp_path, size) as made:
        await made.put(b"before")
        moved = made.managers[-1]
        await moved.stop()
        copy(moved.directory, tmp_path / "disk")
        moved.directory = tmp_path / "disk"
        assert is_copy(REAL_DISK, moved.directory)
        await moved.start()
        await made.put(b"after")
        await until(lambda: moved.machine.lines == [b"before", b"after"])
        assert not is_copy(REAL_DISK, moved.directory)


@pytest.mark.parametrize("joined", [1, 2])
async def test_restored_sole_manager_follows_managers_that_joined_since(
    joined: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, 1) as made:
        await made.put(b"alone")
        first = made.managers[0]
        await first.stop()
        copy(first.directory, tmp_path / "backup")
        await first.start()
        await made.put(b"since")
        for _ in range(joined):
            await made.add()
        await made.put(b"together")
        await first.stop()
        copy(tmp_path / "backup", first.directory)
        monkeypatch.setattr("swarmnet.manager.raft.promise_recovery._SOLE_WAIT_S", NEVER_S)
        await first.start()
        await until(lambda: first.machine.lines == [b"alone", b"since", b"together"])
        assert len(first.node.members) == 1 + joined
        await made.put(b"again")
        await until(lambda: all(each.machine.lines[-1:] == [b"again"] for each in made.managers))


@asynccontextmanager
async def clone(made: Cluster, original: Manager, how: str) -> AsyncIterator[Manager]:
    """Run another host with a copy of the manager's directory or of its whole disk."""
    copy(original.directory, made.folder / "clone")
    if how == "snapshot":
        (made.folder / "clone/anchor").unlink()  # makes the copy undetectable
    clone = Manager(original.node_id, original.credentials, made.folder / "clone", tuning=original.tuning)
    try:
        await clone.start()
        yield clone
    finally:
        await clone.stop()


@pytest.mark.parametrize("how", ["copy", "snapshot"])
async def test_only_one_of_two_hosts_with_the_same_identity_is_accepted(tmp_path: Path, how: str) -> None:
    async with cluster(tmp_path, 3) as made:
        await made.put(b"before")
        original = next(each for each in made.managers if not each.node.is_leader)
        async with clone(made, original, how) as copied:
            await until(lambda: copied.node.duplicate_address() == original.member.raft_address)
            await made.put(b"with both")
            assert not copied.node.is_leader
            assert not original.node.duplicate_address()
            for manager in made.managers:  # the original among them
                await until(lambda: manager.node.duplicate_of(original.node_id) == copied.member.raft_address)  # noqa: B023

            await original.stop()
            await until(lambda: not copied.node.missing())
            await made.put(b"with the copy")
            await until(lambda: copied.machine.lines == [b"before", b"with both", b"with the copy"])

            await original.start()
            await until(lambda: original.node.duplicate_address() == copied.member.raft_address)
            await made.put(b"with the copy still")
            await until(lambda: copied.machine.lines[-1:] == [b"with the copy still"])
            assert not original.node.is_leader
        await until(lambda: not original.node.missing())
        await until(lambda: original.machine.lines[-1:] == [b"with the copy still"])


async def test_directory_without_an_anchor_is_not_a_copy(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as made:
        only: Manager = made.managers[0]
        await only.stop()
        (only.directory / "anchor").unlink()
        copy(only.directory, tmp_path / "disk")
        assert not is_copy(REAL_DISK, tmp_path / "disk")


def test_anchor_is_valid_only_in_its_original_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(2):
        write_anchor(REAL_DISK, tmp_path, 7)
        assert not is_copy(REAL_DISK, tmp_path)
    copied = tmp_path / "copy"
    copy(tmp_path, copied)
    assert is_copy(REAL_DISK, copied)
    (copied / "anchor").write_bytes((tmp_path / "anchor").read_bytes())
    assert is_copy(REAL_DISK, copied)
    tmp_path.joinpath("anchor").rename(copied / "anchor")
    assert not is_copy(REAL_DISK, copied)
    monkeypatch.setattr(libc, "birth", lambda _path: "")
    assert is_copy(REAL_DISK, copied)
    write_anchor(REAL_DISK, copied, 7)
    copy(copied, tmp_path / "unknown")
    assert not is_copy(REAL_DISK, tmp_path / "unknown")
