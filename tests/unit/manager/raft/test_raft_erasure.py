"""Data deleted from the state cannot be read from any manager's files with the remaining keys."""

import errno
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest
from pysyncobj import syncobj
from tests.sim.memory_disk import MemoryDisk, PowerCut
from tests.sim.raft_world import _Files
from tests.unit.raft_log import SMALL, segments_in
from tests.unit.raft_opened import files_of, holds, keys_in, opened
from tests.unit.raft_replay import KEK, Net, Replica

from swarmnet.core.errors import Internal
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.storage import directory as raft_storage
from swarmnet.manager.raft.storage import erasure

FOLDER = Path("/raft")
SECRET = b"the secret of an epoch that is retired"
KEPT = b"the secret of an epoch that is in use"
RETIRE = b"-retired"
"""The command that deletes all words ending in "retired", without containing those words itself."""


@pytest.fixture(autouse=True)
def snapshots_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep pysyncobj from looking for its dump file on the real disk."""
    monkeypatch.setattr(syncobj, "os", _Files)


class Machine(Replica):
    """A replica whose state is a list of words, from which RETIRE deletes some."""

    def apply(self, index: int, command: bytes) -> None:
        if command == RETIRE:
            self.applied = [each for each in self.applied if not each.endswith(RETIRE[1:])]
        else:
            self.applied.append(command)

    @property
    def keys(self) -> int:
        return 1 + len(self.stored.keys.old)


class Managers(Net):
    def __init__(self, names: str, random: Random | None = None) -> None:
        self.disks = {name: MemoryDisk(random or Random(0)) for name in names}
        super().__init__(names, FOLDER, self.disks, SMALL)

    def make(self, name: str) -> Machine:
        members = [Member(each, each, each) for each in self.names]
        return Machine(self, name, members, FOLDER, self.disks[name], SMALL)

    def machine(self, name: str) -> Machine:
        machine = self[name]
        assert isinstance(machine, Machine)
        return machine

    def finds(self, name: str, word: bytes) -> bool:
        return holds(FOLDER / name, word, KEK, self.disks[name])

    def erase(self, *names: str) -> None:
        for name in names:
            self[name].engine.renew_data_key()
        self.settle(names, rounds=10)


def led_by_a(names: str) -> Managers:
    net = Managers(names)
    net["A"].campaign()
    net.settle()
    for word in (b"before", SECRET, KEPT):
        net["A"].put(word)
    net.settle()
    return net


def retire(net: Managers) -> None:
    net["A"].put(RETIRE)
    net.settle()
    assert all(SECRET not in net[name].applied for name in net.names)


async def test_nothing_is_left_of_a_retired_secret_on_any_manager() -> None:
    net = led_by_a("ABC")
    retire(net)
    assert [net.finds(name, SECRET) for name in "ABC"] == [True] * 3, "the search finds what is there"
    before = {name: files_of(FOLDER / name, net.disks[name]) for name in "ABC"}
    net.erase(*"ABC")
    for name in "ABC":
        assert not net.finds(name, SECRET)
        assert net.finds(name, KEPT)
        assert net.machine(name).keys == 1
        keys = keys_in(FOLDER / name, KEK, net.disks[name])
        assert SECRET not in opened(before[name], keys), "a copy of the old files is of no use either"
        assert opened(before[name], keys) == b""


async def test_idle_swarm_erases_and_keeps_working() -> None:
    net = led_by_a("ABC")
    retire(net)
    last = net["A"].stored.journal.last.index
    net.erase(*"ABC")
    assert net["A"].stored.journal.last.index == last, "nothing was written meanwhile"
    for _ in range(2):  # again after a restart, with nobody leading
        net.kill("ABC")
        for name in "ABC":
            net.start(name)
        net.erase(*"ABC")
        assert [net.machine(name).keys for name in "ABC"] == [1] * 3
    net["A"].campaign()
    net.settle()
    net["A"].put(b"after")
    net.settle()
    net.kill("ABC")
    for name in "ABC":
        net.start(name)
    net["B"].campaign()
    net.settle()
    assert [net[name].applied for name in "ABC"] == [[b"before", KEPT, b"after"]] * 3


async def test_entry_before_the_deletion_is_not_kept_in_the_snapshot() -> None:
    """A snapshot includes the last two entries that it covers."""
    net = led_by_a("A")
    net["A"].put(SECRET)
    retire(net)
    net.erase("A")
    assert not net.finds("A", SECRET)


async def test_snapshot_in_progress_keeps_its_old_key() -> None:
    """It may hold deleted data, which would stay readable under the new key until the next snapshot."""
    net = led_by_a("A")
    late: list[object] = []
    compaction = net["A"].engine._snapshots
    compaction._run_in_background = late.append
    net["A"].raft.compact()
    net["A"].step()
    assert len(late) == 1
    retire(net)
    net["A"].engine.renew_data_key()
    net["A"].step()
    late.pop()()  # type: ignore[operator]
    (new,) = {keys_in(FOLDER / "A", KEK, net.disks["A"]).newest.number}
    assert compaction.sealed_under == new - 1
    compaction._run_in_background = lambda work: work()
    net.settle(rounds=10)
    assert (net.finds("A", SECRET), net.machine("A").keys) == (False, 1)


async def test_up_to_date_snapshot_is_reencrypted() -> None:
    """The snapshot was received from the leader, and nothing has been written since."""
    net = led_by_a("ABC")
    for word in (b"more", b"and more", RETIRE):
        net["A"].put(word)
        net.settle("AB")
    net["A"].raft.compact()
    net.settle("AB")
    net.drop_all()
    net.settle(rounds=12)
    stored = net["C"].stored
    assert stored.journal.last.index == net["C"].engine._snapshots.newest
    net.erase("C")
    assert (net.finds("C", SECRET), net.finds("C", KEPT), net.machine("C").keys) == (False, True, 1)


async def test_uncommitted_entries_delay_erasure_only_until_they_commit() -> None:
    net = led_by_a("ABC")
    retire(net)
    net["A"].put(b"not agreed on")
    net["A"].engine.renew_data_key()
    for _ in range(5):
        net["A"].step()
    assert net.machine("A").keys == 2
    net.settle(rounds=10)
    assert (net.finds("A", SECRET), net.machine("A").keys) == (False, 1)
    assert b"not agreed on" in net["A"].applied


async def test_second_rotation_waits_for_the_first() -> None:
    net = led_by_a("A")
    net["A"].engine.renew_data_key()
    net["A"].engine.renew_data_key()
    assert net.machine("A").keys == 2


def full_after(allowed: int) -> Callable[[str, Path], None]:
    """Return a fault that lets `allowed` new files be created, then raises ENOSPC."""
    made = count()

    def fault(operation: str, path: Path) -> None:
        if operation in {"create", "allocate"} and next(made) >= allowed:
            raise OSError(errno.ENOSPC, "full", str(path))

    return fault


async def test_erasure_completes_once_the_disk_has_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "_RETRY_S", 0.0)
    net = led_by_a("A")
    retire(net)
    disk = net.disks["A"]
    for allowed in range(4):
        disk.capacity_bytes, disk.fault = disk.used_bytes(), full_after(allowed)
        net["A"].engine.renew_data_key()
        for _ in range(3):
            net["A"].step()
        net["A"].put(b"written %d" % allowed)
    disk.fault, disk.capacity_bytes = None, 1 << 40
    net.erase("A")
    assert (net.finds("A", SECRET), net.machine("A").keys) == (False, 1)
    assert net["A"].applied[-4:] == [b"written %d" % number for number in range(4)]


async def test_erasure_backs_off_on_a_full_disk() -> None:
    net = led_by_a("A")
    retire(net)
    disk = net.disks["A"]
    net["A"].engine.renew_data_key()
    disk.fault = full_after(0)
    net["A"].step()
    before = len(disk.operations)
    for _ in range(20):
        net["A"].step()
    assert disk.operations[before:] == []
    assert net.machine("A").keys == 2


async def test_repeated_rotation_requests_back_off_on_a_full_disk() -> None:
    """A manager makes such requests after the unlock key was rotated."""
    net = led_by_a("A")
    disk = net.disks["A"]
    disk.fault = full_after(0)
    net["A"].engine.renew_data_key()
    before = len(disk.operations)
    for _ in range(20):
        net["A"].engine.renew_data_key()
    assert disk.operations[before:] == []
    assert net.machine("A").keys == 1


def write_and_erase(net: Managers, words: list[bytes]) -> None:
    """Write and erase a secret, with other writes in between. Collect acknowledged writes in `words`."""
    net["A"].campaign()
    net.settle()
    for word in (b"1", SECRET, b"2", RETIRE):
        net["A"].put(word)
        net.settle()
    words += net["A"].acknowledged
    net.erase("A")
    net["A"].put(b"3")
    net.erase("A")
    net["A"].put(b"4")
    net.settle()
    words += net["A"].acknowledged[4:]


@pytest.mark.slow
async def test_power_loss_at_any_operation_loses_nothing_and_erasure_resumes() -> None:
    whole = Managers("A")
    begun = len(whole.disks["A"].operations)
    write_and_erase(whole, [])
    total = len(whole.disks["A"].operations)
    assert total - begun > 60
    for operations in range(total - begun):
        for seed in range(3):
            words: list[bytes] = []
            net = Managers("A", Random(seed))
            net.disks["A"].cut_after = operations
            with suppress(PowerCut):
                write_and_erase(net, words)
            net.disks["A"].restart()
            check_recovery(net, words)


def check_recovery(net: Managers, words: list[bytes]) -> None:
    net.replicas.clear()
    net.start("A")
    net["A"].campaign()
    net.settle()
    wanted = [each for each in words if each not in {SECRET, RETIRE}]
    commands = [each for each in net["A"].applied if each != SECRET]
    assert commands[: len(wanted)] == wanted
    net["A"].put(RETIRE)
    net.erase("A")  # finishes a rotation that the power loss interrupted
    net.erase("A")
    assert (net.finds("A", SECRET), net.machine("A").keys) == (False, 1)
    assert len(segments_in(net.disks["A"], FOLDER / "A/journal")) == 1
    net["A"].put(b"after")
    net.kill("A")
    net.start("A")
    assert net["A"].stored.journal.last.command.endswith(b"after")


async def test_restored_segment_of_a_destroyed_key_cannot_be_opened() -> None:
    net = led_by_a("A")
    retire(net)
    kept = files_of(FOLDER / "A", net.disks["A"])
    net.erase("A")
    net.kill("A")
    (name,) = (path for path in kept if path.parent.name == "journal" and "spare" not in path.name)
    net.disks["A"].create(name).write(0, kept[name])
    with pytest.raises(Internal, match="sealed with data key 1, which is missing"):
        raft_storage.open_existing(FOLDER / "A", KEK, net.disks["A"], SMALL)
