"""The simulated disk loses exactly what a real disk may lose."""

import errno
from pathlib import Path
from random import Random

import pytest
from tests.sim.memory_disk import MemoryDisk, PowerCut

from swarmnet.manager.raft.storage.disk import replace_file

FOLDER = Path("/raft")
PATH = FOLDER / "file"


def new(seed: int = 0) -> MemoryDisk:
    disk = MemoryDisk(Random(seed))
    disk.make_folder(FOLDER)
    return disk


def test_power_loss_affects_only_unsynced_writes() -> None:
    tails = set()
    for seed in range(50):
        disk = new(seed)
        replace_file(disk, PATH, b"a" * 2000)
        file = disk.open(PATH)
        file.write(2000, b"b" * 2000)
        disk.restart()
        content = disk.read(PATH)
        assert content[:2000] == b"a" * 2000
        tails.add(content[2000:])
    assert {b"", b"b" * 2000} < tails
    assert any(b"\0" in each for each in tails), "sectors in the middle are lost, too"


def test_directory_entries_may_be_lost_unless_the_directory_was_synced() -> None:
    kept = set()
    for seed in range(20):
        disk = new(seed)
        file = disk.create(PATH)
        file.write(0, b"synced")
        file.sync()
        disk.restart()
        kept.add(tuple(disk.names(FOLDER)))
    assert kept == {(), ("file",)}


def test_replace_file_is_atomic_under_power_loss() -> None:
    for seed in range(20):
        after = 0
        while True:
            disk = new(seed)
            replace_file(disk, PATH, b"old")
            disk.cut_after = after
            try:
                replace_file(disk, PATH, b"new content")
            except PowerCut:
                disk.restart()
                assert disk.read(PATH) in (b"old", b"new content")
                after += 1
                continue
            disk.restart()
            assert disk.read(PATH) == b"new content"
            break
        assert after == 5


def test_kill_keeps_writes_and_releases_locks() -> None:
    disk = new()
    replace_file(disk, PATH, b"one")
    disk.lock(FOLDER / "lock")
    with pytest.raises(BlockingIOError):
        disk.lock(FOLDER / "lock")
    file = disk.open(PATH)
    file.write(3, b" two")
    disk.kill()
    disk.lock(FOLDER / "lock").close()
    assert disk.read(PATH) == b"one two"
    with pytest.raises(AssertionError, match="dead"):
        file.sync()


def test_full_disk_rejects_writes_until_space_is_freed() -> None:
    disk = new()
    disk.capacity_bytes = 100
    file = disk.create(PATH)
    file.allocate(60)
    file.write(0, b"x" * 60)
    with pytest.raises(OSError, match="No space left") as refused:
        file.write(60, b"x" * 60)
    assert refused.value.errno == errno.ENOSPC
    assert len(disk.read(PATH)) == 100
    disk.capacity_bytes = 120
    file.write(60, b"x" * 60)
    assert disk.free_bytes(FOLDER) == 0


def test_injected_faults_are_raised() -> None:
    disk = new()

    def fault(operation: str, path: Path) -> None:
        if operation == "sync":
            raise OSError(errno.EIO, "Input/output error", str(path))

    disk.fault = fault
    with pytest.raises(OSError, match="Input/output"):
        replace_file(disk, PATH, b"data")
    assert disk.operations[-1] == "sync file.new"
