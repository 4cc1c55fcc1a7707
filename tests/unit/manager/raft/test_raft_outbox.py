from dataclasses import replace
from pathlib import Path

import pytest
from tests.unit import raft_replay
from tests.unit.raft_replay import Net

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.manager.raft.entries import command_of
from swarmnet.manager.raft.outbox import ThriftyQuorum
from swarmnet.manager.raft.thread import NullScheduler

PEERS = ("a", "b")


def majority(peers: tuple[str, ...] = PEERS) -> ThriftyQuorum:
    made = ThriftyQuorum(0.005)
    for peer in peers:
        made.connected(peer)
    return made


def answer(majority: ThriftyQuorum, node_id: str, index: int, at: float, takes_s: float) -> None:
    majority.record_sent(node_id, index, at)
    majority.record_reply(node_id, index + 1, at + takes_s)


def needed(majority: ThriftyQuorum, peers: tuple[str, ...] = PEERS, now: float = 10.0) -> set[str]:
    majority.choose(peers, 1, now)
    return {each for each in peers if majority.needs(each)}


@pytest.mark.parametrize(("followers", "count"), [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (6, 3)])
def test_chosen_followers_and_the_leader_form_a_quorum(followers: int, count: int) -> None:
    peers = tuple("abcdef"[:followers])
    assert len(needed(majority(peers), peers)) == count


def test_chosen_follower_is_replaced_by_one_twice_as_fast() -> None:
    m = majority()
    assert needed(m, now=0.0) == {"a"}
    answer(m, "a", 1, at=1.0, takes_s=0.010)
    answer(m, "b", 1, at=1.0, takes_s=0.006)
    assert needed(m) == {"a"}
    answer(m, "b", 2, at=2.0, takes_s=0.002)
    assert needed(m) == {"b"}


def test_follower_that_stops_replying_is_replaced() -> None:
    m = majority()
    needed(m, now=0.0)
    answer(m, "a", 1, at=1.0, takes_s=0.001)
    answer(m, "b", 1, at=1.0, takes_s=0.001)
    m.record_sent("a", 2, 2.0)
    m.record_reply("a", 2, 2.001)  # a reply to an earlier append
    assert needed(m, now=2.0015) == {"a"}
    assert needed(m, now=2.0025) == {"b"}


def test_disconnected_follower_is_not_chosen() -> None:
    m = majority()
    needed(m)
    m.disconnected("a")
    assert needed(m) == {"b"}
    m.disconnected("b")
    assert needed(m) == set()


def test_unanswered_appends_of_an_earlier_term_are_ignored() -> None:
    m = majority()
    needed(m, now=0.0)
    m.record_sent("a", 5, 0.0)
    m.choose(PEERS, 3, 100.0)
    assert m.needs("a")


class Pacer(NullScheduler):
    """Counts how often it was woken."""

    def __init__(self) -> None:
        self.woken = 0

    def wake(self) -> None:
        self.woken += 1

    wake_local = wake


class Led:
    """Three managers on one clock. A is the leader and has chosen B, but not C, for its quorum."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(raft_replay, "NO_TIMEOUTS", replace(raft_replay.NO_TIMEOUTS, defer_s=0.005))
        self.net = Net("ABC", folder)
        self.net["A"].campaign()
        self.net.settle()
        self.later(1.0)
        self.net.settle()
        self.net.drop_all()

    def later(self, seconds: float) -> None:
        self.net.now += seconds
        self.net["A"].engine._step_or_fail()


def appended(net: Net, follower: str) -> list[int]:
    """Return the number of entries in each append that is on its way from A to the follower."""
    messages = map(raft.RaftMessage.FromString, net.queues["A", follower])
    return [len(each.append.entries) for each in messages if each.HasField("append")]


async def test_large_deferred_appends_are_not_merged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    led = Led(tmp_path, monkeypatch)
    for _ in range(3):
        led.net["A"].put(bytes(100_000))
    led.later(0.005)
    assert appended(led.net, "C") == [2, 1]


@pytest.mark.parametrize("is_lost", [False, True])
async def test_entries_in_flight_are_resent_only_if_lost(tmp_path: Path, is_lost: bool) -> None:
    net = Net("AB", tmp_path)
    net["A"].campaign()
    net.settle()
    net["A"].put(b"1")
    net.deliver("A", "B")
    net["A"].put(b"2")
    net.deliver("B", "A")
    net["A"].put(b"3")
    assert sum(appended(net, "B")) == 2
    if is_lost:
        net.drop("A", "B")
    net.settle()
    assert net["B"].applied == [b"1", b"2", b"3"]


@pytest.mark.parametrize(("names", "idle_s"), [("A", 2.0), ("ABC", 0.2)])
async def test_engine_sleeps_longer_when_no_work_is_unfinished(
    tmp_path: Path, names: str, idle_s: float
) -> None:
    net = Net(names, tmp_path)
    net["A"].campaign()
    net.settle()
    assert {net[each].engine._step_or_fail() for each in names} == {idle_s}
    net["A"].engine.renew_data_key()
    assert net["A"].engine._step_or_fail() == 0.05


async def test_idle_leader_wakes_for_its_next_heartbeat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raft_replay, "NO_TIMEOUTS", replace(raft_replay.NO_TIMEOUTS, heartbeat_s=0.15))
    monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: 50.0)
    net = Net("ABC", tmp_path)
    net["A"].campaign()
    net.settle()
    assert net["A"].engine._step_or_fail() == pytest.approx(0.15)


async def test_deferred_follower_gets_several_writes_in_one_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    led = Led(tmp_path, monkeypatch)
    net = led.net
    for word in (b"1", b"2"):
        net["A"].put(word)
        net.exchange("A", "B")
    assert net["A"].acknowledged == [b"1", b"2"]
    assert not net.queues["A", "C"]
    led.later(0.005)
    assert [count for count in appended(net, "C") if count] == [2]
    net.deliver("A", "C")
    assert [command_of(each.command) for each in net["C"].stored.journal.entries[-2:]] == [b"1", b"2"]


async def test_deferred_follower_completes_the_quorum_if_the_chosen_one_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    led = Led(tmp_path, monkeypatch)
    net = led.net
    net["A"].put(b"1")
    led.later(0.005)
    net.exchange("A", "C")
    assert net["A"].acknowledged == [b"1"]
    net["A"].put(b"2")
    net.exchange("A", "C")
    assert net["A"].acknowledged == [b"1", b"2"], "from now on it is the one that is needed"


async def test_work_posted_while_awaiting_a_reply_does_not_wake_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    led = Led(tmp_path, monkeypatch)
    net, engine = led.net, led.net["A"].engine
    pacer = engine._pacer = Pacer()
    net["A"].put(b"1")
    led.later(0.001)
    engine.post(lambda: None)
    assert pacer.woken == 0
    net.exchange("A", "B")
    engine.post(lambda: None)
    led.later(0.0)
    assert pacer.woken == 0, "all was taken by a step"
    engine.post(lambda: None)
    assert pacer.woken == 1


async def test_wait_for_a_reply_ends_with_the_deferral(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    led = Led(tmp_path, monkeypatch)
    engine = led.net["A"].engine
    pacer = engine._pacer = Pacer()
    led.net["A"].put(b"1")
    led.later(0.001)
    assert engine._pause_s() == pytest.approx(0.004)
    engine.post(lambda: engine.post(lambda: None))
    led.later(0.004)
    assert pacer.woken == 1, "for what was posted in that step"
    engine.post(lambda: None)
    assert pacer.woken == 2
