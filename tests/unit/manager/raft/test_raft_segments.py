"""Journal segments are created and deleted correctly, and can be reopened after a crash at any point."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from tests.sim.memory_disk import MemoryDisk, PowerCut
from tests.unit.raft_log import (
    KEK,
    KEY,
    ME,
    SMALL,
    command,
    filled,
    put,
    segments_in,
    snapshot_at,
    snapshot_of,
)

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.entries import FIRST_ENTRY, Entry
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.raft.storage.directory import Storage
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.segments import Segments

FOLDER = Path("/raft/journal")
X = b"x" * 100


def test_segments_are_named_by_sequence_and_first_index() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 40, X, SMALL)
    names = segments_in(disk, FOLDER)
    assert [name[:16] for name in names] == [f"{number:016}" for number in range(1, len(names) + 1)]
    starts = [int(name[17:]) for name in names]
    assert starts[0] == 1
    assert all(12 < after - before < 20 for before, after in pairwise(starts))
    assert all(len(disk.read(FOLDER / name)) == SMALL.segment_bytes for name in names)
    assert Journal.open(disk, FOLDER, KEY, None, SMALL).entries == journal.entries


def test_append_is_one_write_and_one_sync_without_new_space() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 1, X)
    used, before = disk.used_bytes(), len(disk.operations)
    for index in range(3, 50):
        journal.append(command(index, X))
    journal.set_vote(7, "other")
    journal.sync()
    assert [each.split()[0] for each in disk.operations[before:]] == ["write", "sync"]
    assert disk.used_bytes() == used


def test_large_batch_is_split_into_separately_synced_frames() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 0, layout=SMALL)
    for index in range(2, 60):
        journal.append(command(index, X))
    syncs = disk.syncs
    journal.sync()
    assert disk.syncs - syncs > 58 // 5
    assert Journal.open(disk, FOLDER, KEY, None, SMALL).entries == journal.entries


def test_spare_segments_can_be_reserved_while_others_are_in_use() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 0, layout=SMALL)
    for number in range(8):
        assert journal.has_space(6000)
        put(journal, 60 if number % 2 else 20, X)
    assert Journal.open(disk, FOLDER, KEY, None, SMALL).entries == journal.entries


def test_segments_covered_by_a_snapshot_are_deleted() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 60, X, SMALL)
    names = segments_in(disk, FOLDER)
    third = int(names[2][17:])
    for index, gone in ((third - 3, 1), (third - 2, 2), (third - 1, 2)):
        snapshot = snapshot_of(journal, index + 1)
        journal.trim(index)
        before = len(disk.operations)
        journal.sync()
        assert segments_in(disk, FOLDER) == names[gone:]
        assert not any(each.startswith("write") for each in disk.operations[before:])
        reopened = Journal.open(disk, FOLDER, KEY, snapshot, SMALL)
        assert reopened.entries == journal.entries


def test_segment_of_truncated_entries_is_deleted_with_its_predecessor() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 60, X, SMALL)
    journal.truncate(5)
    put(journal, 10, b"other", term=2)
    journal.trim(6)
    journal.sync()
    assert len(segments_in(disk, FOLDER)) == 1 + (len(segments_in(disk, FOLDER)) > 1)
    snapshot = snapshot_at(*journal.entries[:2])
    assert Journal.open(disk, FOLDER, KEY, snapshot, SMALL).entries == journal.entries


@dataclass
class Run:
    """A workload on a manager's storage. `promised` holds the entries acknowledged as durable."""

    disk: MemoryDisk
    promised: dict[int, Entry] = field(default_factory=dict)
    vote: tuple[int, str | None] = (0, None)
    opened: Storage | None = None

    def work(self) -> None:
        """Run every kind of journal operation, recording the promises after each sync."""
        stored = self.opened = directory.create(FOLDER.parent, KEK, [ME], self.disk, SMALL)
        self.grow(stored, 25, term=1)
        self.vote_in(stored, 2, "other")
        stored.journal.truncate(20)
        self.forget(20)
        self.grow(stored, 20, term=2)
        self.snapshot(stored, snapshot_of(stored.journal, 30), stored.journal.trim)
        self.vote_in(stored, 3, None)
        self.grow(stored, 5, term=3)
        theirs = snapshot_at(command(99, b"p", 4), command(100, b"l", 4))
        self.vote_in(stored, 4, "third")
        self.snapshot(stored, theirs, None)
        self.grow(stored, 15, term=4)
        self.snapshot(stored, snapshot_of(stored.journal, 112), stored.journal.trim)
        self.grow(stored, 3, term=4)

    def grow(self, stored: Storage, count: int, term: int) -> None:
        journal = stored.journal
        for number in range(count):
            entry = command(journal.last.index + 1, bytes([number]) * 120, term)
            journal.append(entry)
            if number % 3 == 0:
                journal.sync()
                self.promised.update((each.index, each) for each in journal.entries)
        journal.sync()
        self.promised.update((each.index, each) for each in journal.entries)

    def vote_in(self, stored: Storage, term: int, vote: str | None) -> None:
        stored.journal.set_vote(term, vote)
        stored.journal.sync()
        self.vote = (term, vote)

    def forget(self, index: int) -> None:
        """Withdraw the promises from `index` on, because those entries are being truncated."""
        for dropped in [each for each in self.promised if each >= index]:
            del self.promised[dropped]

    def snapshot(
        self, stored: Storage, snapshot: raft.RaftSnapshot, trim: Callable[[int], None] | None
    ) -> None:
        """Store a snapshot: a local one if `trim` is given, otherwise a received one."""
        index = snapshot.last.index
        for dropped in [each for each in self.promised if each < index or trim is None]:
            del self.promised[dropped]
        stored.snapshots.write(snapshot)
        if trim is not None:
            trim(snapshot.previous.index)
        else:
            stored.journal.install(snapshot)
        stored.journal.sync()

    def check(self) -> None:
        """Check that the reopened storage keeps every promise and accepts new writes."""
        stored = directory.open_existing(FOLDER.parent, KEK, self.disk, SMALL)
        journal = stored.journal
        entries = {each.index: each for each in journal.entries}
        covered = journal.first.index
        assert {index: entries.get(index) for index in self.promised if index > covered} == {
            index: each for index, each in self.promised.items() if index > covered
        }
        assert journal.term >= self.vote[0]
        if journal.term == self.vote[0]:
            assert journal.vote == self.vote[1]
        assert list(entries) == list(range(covered, journal.last.index + 1))
        journal.append(command(journal.last.index + 1, b"after", journal.term))
        journal.sync()
        expected = list(journal.entries)
        self.disk.restart()
        again = directory.open_existing(FOLDER.parent, KEK, self.disk, SMALL)
        assert again.journal.entries == expected


def run_until_cut(operations: int | None, seed: int) -> Run:
    run = Run(MemoryDisk(Random(seed), cut_after=operations))
    with suppress(PowerCut):
        run.work()
    return run


def begun(run: Run) -> bool:
    """Report whether the directory was fully created."""
    return run.opened is not None


@pytest.mark.slow
def test_power_loss_at_any_operation_loses_no_acknowledged_entry() -> None:
    total = len(run_until_cut(None, 0).disk.operations)
    assert total > 120
    checked = 0
    for operations in range(total + 1):
        for seed in range(4):
            run = run_until_cut(operations, seed)
            run.disk.restart()
            if begun(run):
                run.check()
                checked += 1
    assert checked > total * 3


def test_kill_then_power_loss_after_the_restart_loses_nothing() -> None:
    """A restarted manager acknowledges what the killed one wrote, so opening must make that durable."""
    total = len(run_until_cut(None, 0).disk.operations)
    for operations in range(total + 1):
        run = run_until_cut(operations, operations)
        if not begun(run):
            continue
        run.disk.kill()
        stored = directory.open_existing(FOLDER.parent, KEK, run.disk, SMALL)
        run.promised = {each.index: each for each in stored.journal.entries}
        run.vote = (stored.journal.term, stored.journal.vote)
        run.disk.restart()
        run.check()


def test_interrupted_creation_is_complete_or_can_be_repeated() -> None:
    outcomes = set()
    for operations in range(40):
        for seed in range(4):
            disk = MemoryDisk(Random(seed), cut_after=operations)
            with suppress(PowerCut):
                directory.create(FOLDER.parent, KEK, [ME], disk, SMALL)
            disk.restart()
            done = Segments.exist(disk, FOLDER)
            start = directory.open_existing if done else partial(directory.create, members=[ME])
            stored = start(FOLDER.parent, KEK, disk=disk, layout=SMALL)
            assert stored.journal.entries == [FIRST_ENTRY]
            assert stored.journal.members() == {"me": ME}
            outcomes.add(done)
    assert outcomes == {False, True}


@pytest.mark.slow
def test_crash_while_opening_loses_nothing() -> None:
    total = len(run_until_cut(None, 0).disk.operations)
    for operations in range(0, total, 7):
        for steps in range(12):
            run = run_until_cut(operations, operations)
            if not begun(run):
                break
            run.disk.restart()
            run.disk.cut_after = steps
            with suppress(PowerCut):
                directory.open_existing(FOLDER.parent, KEK, run.disk, SMALL)
            run.disk.restart()
            run.check()


def test_frame_of_a_failed_sync_is_rewritten_at_the_next_start() -> None:
    """After a failed fdatasync the kernel marks the pages as clean, so a later sync would write nothing."""
    disk = MemoryDisk()
    filled(disk, FOLDER, 3, X)
    (name,) = segments_in(disk, FOLDER)
    lost = len(disk.read(FOLDER / name).rstrip(b"\0"))
    inode = disk._files[FOLDER / name]
    start = inode.content.rindex(b"\xf0SNF")
    inode.synced[start:lost] = bytes(lost - start)
    journal = Journal.open(disk, FOLDER, KEY, None)
    disk.restart()
    assert Journal.open(disk, FOLDER, KEY, None).entries == journal.entries
