"""Managers detect a peer that was restored from a VM snapshot, and no acknowledged entry is lost."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.raft_ages import remembers_more
from tests.support.timeouts import NEVER_S
from tests.support.waiting import until
from tests.unit.raft_cluster import cluster
from tests.unit.raft_replay import KEK, Net

from swarmnet.manager.raft import rollback_detection
from swarmnet.manager.raft.member import Age, LogEnd
from swarmnet.manager.raft.rollback_detection import Ages
from swarmnet.manager.raft.storage import directory as storage
from swarmnet.manager.raft.storage import disk
from swarmnet.manager.raft.storage.anchor import is_copy, since, write_anchor
from swarmnet.manager.raft.storage.disk import REAL_DISK


def age(since: int, written: int) -> Age:
    """Return an age with a fixed process ID."""
    return Age(since, written, written_at_start=0, process=1)


def restore_vm_snapshot(snapshot: Path, directory: Path) -> None:
    """Restore a directory as a hypervisor does, so that its manager cannot tell that it is a copy."""
    shutil.rmtree(directory)
    shutil.copytree(snapshot, directory)
    write_anchor(REAL_DISK, directory, since(REAL_DISK, directory))
    assert not is_copy(REAL_DISK, directory)


def test_peer_with_a_lower_age_is_reminded_until_its_age_is_higher() -> None:
    memory = Ages({"b": age(3, 10)})
    memory.record("b", age(3, 10))
    assert memory.reminder("b") is None
    memory.record("b", age(3, 9))
    memory.record("c", age(0, 1))
    assert (memory.reminder("b"), memory.reminder("c")) == (age(3, 10), None)
    memory.record("b", age(4, 1))
    assert memory.reminder("b") is None
    assert memory.remembered == {"b": age(4, 1), "c": age(0, 1)}


def test_new_process_must_start_with_all_earlier_writes() -> None:
    known = age(3, 10)
    assert not Age(3, 11, written_at_start=10, process=2).is_before(known)
    assert Age(3, 99, written_at_start=9, process=2).is_before(known)
    assert not Age(4, 99, written_at_start=9, process=2).is_before(known)
    assert age(2, 99).is_before(known)


def test_removed_manager_rejoins_with_a_fresh_age() -> None:
    memory = Ages({"b": age(3, 10), "c": age(3, 10)})
    memory.record("b", age(3, 9))
    memory.retain(["c"])
    memory.record("b", age(3, 1))
    assert memory.reminder("b") is None


def test_rejoined_manager_is_not_mistaken_for_a_rolled_back_one(tmp_path: Path) -> None:
    """A manager was offline while another one was removed and rejoined, all within one term."""
    memory = Ages({})
    for process, (folder, index, written) in enumerate([("first", 9, 5), ("again", 90, 0)]):
        stored = storage.create(tmp_path / folder, KEK, [], joined_at=LogEnd(3, index))
        for _ in range(written):
            stored.journal.set_vote(3, None)
            stored.journal.sync()
        memory.record(
            "b", Age(stored.since, stored.journal.written, stored.journal.written_at_start, process)
        )
        stored.close()
    assert memory.reminder("b") is None


def test_adoption_number_never_decreases(tmp_path: Path) -> None:
    stored = storage.create(tmp_path, KEK, [], joined_at=LogEnd(3, 1 << 40))
    joined = stored.since
    stored.mark_current(3)
    assert stored.since == joined
    stored.mark_current(4)
    assert stored.since == since(REAL_DISK, tmp_path) > joined
    stored.close()


def test_age_is_sent_once_a_second_or_immediately_after_an_adoption() -> None:
    memory = Ages({})
    assert memory.should_send(age(0, 1), 10.0)
    assert not memory.should_send(age(0, 2), 10.9)
    assert memory.should_send(age(0, 2), 11.0)
    assert not memory.should_send(age(0, 2), 99.0)
    assert memory.should_send(age(7, 3), 11.1)


def test_peers_ages_survive_a_restart(tmp_path: Path) -> None:
    stored = storage.create(tmp_path, KEK, [])
    stored.journal.remember({"b": age(1, 2)})
    stored.journal.set_vote(1, None)
    written = stored.journal.written
    stored.journal.sync()
    assert stored.journal.written == written + 1
    stored.close()
    again = storage.open_existing(tmp_path, KEK)
    assert (again.journal.remembered, again.journal.written_at_start) == ({"b": age(1, 2)}, written + 1)
    again.close()


@pytest.fixture
def net(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Net]:
    """Return a cluster in which A leads, and ages are sent and saved in every step."""
    monkeypatch.setattr(rollback_detection, "_INTERVAL_S", 0.0)
    net = Net("ABC", tmp_path)
    net["A"].campaign()
    net.settle()
    yield net
    net.close()


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.slow
async def test_acknowledged_entry_survives_an_election_with_a_rolled_back_manager(
    net: Net, tmp_path: Path, restarted: bool
) -> None:
    """C knows only B's age; only A has the entries that B lost."""
    net.kill("B")
    shutil.copytree(tmp_path / "B", tmp_path / "snapshot")
    net.start("B")
    net["A"].connect("B")
    for _ in range(2):  # C saves the age from the first write with the second
        net["A"].put(b"known to all")
        net.settle()
    if restarted:
        net.kill("C")
    else:
        net.drop_all()
    for _ in range(2):
        net["A"].put(b"agreed on")
        net.exchange("A", "B")
    net["A"].step()
    assert b"agreed on" in net["A"].acknowledged
    net.kill("AB")
    restore_vm_snapshot(tmp_path / "snapshot", tmp_path / "B")
    net.start("B")
    if restarted:
        net.start("C")
    else:
        net["C"].connect("B")
    for _ in range(5):
        for name in "BC":
            net[name].miss_leader()
        net.settle("BC")
    assert not any(net[name].raft.leads for name in "BC")
    assert [each.node_id for each in net["B"].engine.candidacy.missing()] == ["A"]

    net.kill("B")  # the need for recovery survives a restart
    net.start("B")
    assert net["B"].stored.copied
    net["C"].connect("B")
    net.start("A")
    for other in "BC":
        net[other].connect("A")
    for _ in range(5):
        for name in "ABC":
            net[name].miss_leader()
        net.settle()
    assert all(b"agreed on" in net[name].applied for name in "ABC")


@pytest.mark.slow
async def test_sole_manager_waits_after_a_reboot_for_managers_that_joined_since(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, 1) as made:
        first = made.managers[0]
        await first.stop()
        shutil.copytree(first.directory, tmp_path / "snapshot")
        await first.start()
        assert await made.leader() is first
        assert not first.node._storage.copied
        await made.add()
        await made.put(b"together")
        await first.stop()
        restore_vm_snapshot(tmp_path / "snapshot", first.directory)
        monkeypatch.setattr(disk.RealDisk, "boot_id", lambda _disk: "another")
        monkeypatch.setattr("swarmnet.manager.raft.promise_recovery._SOLE_WAIT_S", NEVER_S)
        await first.start()
        await until(lambda: first.machine.lines == [b"together"])


@pytest.mark.slow
async def test_restored_machine_rejoins_automatically(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        await made.put(b"before")
        machine = next(each for each in made.managers if not each.node.is_leader)
        await machine.stop()
        shutil.copytree(machine.directory, tmp_path / "snapshot")
        await machine.start()
        kept = machine.node._engine.candidacy.age_exchange.age
        await made.put(b"since")
        others = [each.node._engine for each in made.managers if each is not machine]
        await until(lambda: all(remembers_more(each, machine.node_id, kept) for each in others))
        await machine.stop()
        restore_vm_snapshot(tmp_path / "snapshot", machine.directory)
        joined = since(REAL_DISK, machine.directory)
        await machine.start()
        await until(lambda: machine.node._storage.since > joined and not machine.node.missing())
        await made.put(b"again")
        await until(lambda: machine.machine.lines == [b"before", b"since", b"again"])
