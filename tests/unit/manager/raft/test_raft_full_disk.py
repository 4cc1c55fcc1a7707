"""A full disk blocks only new entries and loses nothing; writes resume when space is freed."""

import errno
from contextlib import suppress
from pathlib import Path

import pytest
from pysyncobj.node import Node
from tests.sim.memory_disk import MemoryDisk, PowerCut
from tests.unit.raft_log import KEK, KEY, ME, SMALL, command, filled, put, segments_in, snapshot_of
from tests.unit.raft_replay import Net

from swarmnet.core.errors import ResourceExhausted
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.raft.storage.journal import Journal

FOLDER = Path("/raft")
X = b"x" * 100


def fill(disk: MemoryDisk) -> None:
    disk.capacity_bytes = disk.used_bytes()


def free(disk: MemoryDisk) -> None:
    disk.capacity_bytes = 1 << 40


async def led_by_a(names: str = "ABC") -> tuple[Net, dict[str, MemoryDisk]]:
    disks = {name: MemoryDisk() for name in names}
    net = Net(names, FOLDER, disks, SMALL)
    net["A"].campaign()
    net.settle()
    return net, disks


def write(net: Net, leader: str, count: int, prefix: bytes = b"") -> list[bytes]:
    """Propose `count` words with all managers taking part. Return the acknowledged ones."""
    replica = net[leader]
    before = len(replica.acknowledged)
    for number in range(count):
        replica.put(prefix + b"%d " % number + X)
        net.settle(rounds=2)
    return replica.acknowledged[before:]


def leaders(net: Net) -> list[str]:
    return [name for name, replica in net.replicas.items() if replica.raft.leads]


def test_reserve_is_available_to_votes_but_not_to_entries() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 0, layout=SMALL)
    fill(disk)
    while journal.has_space(len(X)):
        put(journal, 1, X)
    with pytest.raises(ResourceExhausted, match=r"the disk is full: /raft has 0 bytes free, 4096") as refused:
        journal.claim(len(X))
    assert "resume automatically" in refused.value.hint
    assert journal.full
    count = len(journal.entries)
    assert count > 10
    for term in range(1, 9):
        journal.set_vote(term, "somebody-with-a-long-name")
        journal.sync()
    assert Journal.open(disk, FOLDER, KEY, None, SMALL).vote == "somebody-with-a-long-name"
    free(disk)
    journal.claim(len(X))
    put(journal, 1, X)
    reopened = Journal.open(disk, FOLDER, KEY, None, SMALL)
    assert (len(reopened.entries), reopened.term) == (count + 1, 8)


def test_reserved_space_is_not_given_to_another_command() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 0, layout=SMALL)
    fill(disk)
    claimed = 0
    with suppress(ResourceExhausted):
        while claimed < 1000:
            journal.claim(len(X))
            claimed += 1
    assert claimed < 30
    for _ in range(claimed):
        journal.append(command(journal.last.index + 1, X))
    journal.sync()
    assert len(Journal.open(disk, FOLDER, KEY, None, SMALL).entries) == claimed + 1
    assert journal._segments._segments[-1].end <= SMALL.limit


def test_failed_segment_allocation_leaves_no_file() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 0, layout=SMALL)

    def over_quota(operation: str, path: Path) -> None:
        if operation == "allocate":
            raise OSError(errno.EDQUOT, "Disk quota exceeded", str(path))

    disk.fault = over_quota
    assert not journal.has_space(10_000)
    assert disk.names(FOLDER) == segments_in(disk, FOLDER)
    disk.fault = None
    assert journal.has_space(10_000)


def test_spare_segments_are_deleted_after_a_kill() -> None:
    disk = MemoryDisk()
    journal = filled(disk, FOLDER, 0, layout=SMALL)
    assert journal.has_space(10_000)
    assert disk.names(FOLDER) != segments_in(disk, FOLDER)
    disk.kill()
    Journal.open(disk, FOLDER, KEY, None, SMALL)
    assert disk.names(FOLDER) == segments_in(disk, FOLDER)


async def test_full_follower_acknowledges_nothing_new_and_later_catches_up() -> None:
    net, disks = await led_by_a()
    fill(disks["C"])
    written = write(net, "A", 60)
    assert len(written) == 60
    assert net["B"].applied == written
    end = net["C"].stored.journal.last.index
    assert end < 25
    assert net["A"].raft._library._SyncObj__raftMatchIndex[Node("C")] <= end
    assert net["C"].raft.leader_id == "A"
    free(disks["C"])
    net.settle(rounds=10)
    assert net["C"].applied == written


async def test_appends_to_a_full_follower_are_rate_limited() -> None:
    net, disks = await led_by_a()
    fill(disks["C"])
    written = write(net, "A", 250, 4 * X)
    lacks = len(written) * len(written[0])
    sent = 0
    for _ in range(20):
        net["A"].step()
        sent += sum(map(len, net.queues["A", "C"]))
        net.settle(rounds=1)
    assert sent < 2 * lacks
    free(disks["C"])
    net.settle(rounds=10)
    assert net["C"].applied == written


async def test_full_leader_rejects_writes_and_transfers_leadership() -> None:
    net, disks = await led_by_a()
    fill(disks["A"])
    written = write(net, "A", 60)
    assert 5 < len(written) < 25
    first = net["A"].refused[0]
    assert isinstance(first, ResourceExhausted)
    assert "/raft/A/journal has 0 bytes free" in first.message
    (leader,) = leaders(net)
    assert leader in "BC"
    more = write(net, leader, 40, b"more ")
    assert len(more) == 40
    free(disks["A"])
    net.settle(rounds=10)
    assert all(replica.applied == written + more for replica in net.replicas.values())


async def test_leader_rejects_writes_if_a_majority_is_full() -> None:
    net, disks = await led_by_a()
    for name in "BC":
        fill(disks[name])
    written = write(net, "A", 60)
    assert 5 < len(written) < 25
    refused = net["A"].refused
    assert len(written) + len(refused) == 60
    assert isinstance(refused[0], ResourceExhausted)
    assert "B, C" in refused[0].message
    assert leaders(net) == ["A"]
    free(disks["B"])
    net.settle()
    more = write(net, "A", 40, b"more ")
    assert len(more) == 40
    assert net["B"].applied == written + more


async def test_leader_stays_while_all_disks_are_full_and_writes_resume_afterwards() -> None:
    net, disks = await led_by_a()
    for disk in disks.values():
        fill(disk)
    written = write(net, "A", 60)
    assert len(written) < 25
    assert leaders(net) == ["A"]
    assert len(net["A"].refused) == 60 - len(written)
    for name in "BCA":
        net[name].campaign()
        net.settle()
        assert leaders(net) == [name]
    for disk in disks.values():
        free(disk)
    net.settle()  # the next heartbeat reply reports the free space
    more = write(net, "A", 40, b"more ")
    assert len(more) == 40
    net.settle()
    assert all(replica.applied == written + more for replica in net.replicas.values())


async def test_writes_acknowledged_on_full_disks_survive_power_loss() -> None:
    net, disks = await led_by_a()
    for disk in disks.values():
        fill(disk)
    written = write(net, "A", 60)
    assert written
    for name, disk in disks.items():
        disk.restart()
        reopened = directory.open_existing(FOLDER / name, KEK, disk, SMALL).journal
        held = [each.command[2:] for each in reopened.entries if each.command[0] == 0]
        assert [each for each in written if each not in held] == []


def test_partial_snapshot_is_deleted_after_a_crash() -> None:
    disk = MemoryDisk()
    stored = directory.create(FOLDER, KEK, [ME], disk)
    put(stored.journal, 5)
    before = disk.used_bytes()
    disk.cut_after = 2
    with pytest.raises(PowerCut):
        stored.snapshots.write(snapshot_of(stored.journal, 5))
    disk.kill()
    assert disk.used_bytes() > before
    directory.open_existing(FOLDER, KEK, disk)
    assert disk.used_bytes() == before


async def test_snapshot_that_does_not_fit_leaves_the_old_one_and_frees_its_space() -> None:
    disk = MemoryDisk()
    stored = directory.create(FOLDER, KEK, [ME], disk)
    put(stored.journal, 5)
    stored.snapshots.write(snapshot_of(stored.journal, 3))
    disk.capacity_bytes = disk.used_bytes() + 100
    larger = snapshot_of(stored.journal, 5)
    larger.state = bytes(5000)
    with pytest.raises(OSError, match="No space left"):
        stored.snapshots.write(larger)
    assert disk.free_bytes(FOLDER) == 100
    kept = stored.snapshots.read()
    assert kept is not None
    assert kept.last.index == 3


async def test_disk_error_stops_the_engine_immediately() -> None:
    net, disks = await led_by_a("A")

    def fault(operation: str, path: Path) -> None:
        if operation == "sync":
            raise OSError(errno.EIO, "Input/output error", str(path))

    disks["A"].fault = fault
    with pytest.raises(OSError, match="Input/output error"):
        net["A"].put(b"word")
    assert net["A"].acknowledged == []
