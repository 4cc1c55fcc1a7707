from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from tests.unit import raft_replay
from tests.unit.raft_replay import Net

from swarmnet.manager.raft.entries import command_of
from swarmnet.manager.raft.outbox import Majority
from swarmnet.manager.raft.thread import Unpaced

PEERS = ("a", "b")


def majority(peers: tuple[str, ...] = PEERS) -> Majority:
    made = Majority(0.005)
    for peer in peers:
        made.connected(peer)
    return made


def answer(majority: Majority, node_id: str, index: int, at: float, takes_s: float) -> None:
    majority.acknowledged(node_id, index, at)
    majority.answered(node_id, index + 1, at + takes_s)


def needed(majority: Majority, peers: tuple[str, ...] = PEERS, now: float = 10.0) -> set[str]:
    majority.choose(peers, 1, now)
    return {each for each in peers if majority.needs(each)}


@pytest.mark.parametrize(("followers", "count"), [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (6, 3)])
def test_with_the_leader_the_needed_ones_are_a_majority(followers: int, count: int) -> None:
    peers = tuple("abcdef"[:followers])
    assert len(needed(majority(peers), peers)) == count


def test_a_needed_one_is_replaced_by_one_that_answers_in_half_the_time() -> None:
    m = majority()
    assert needed(m, now=0.0) == {"a"}
    answer(m, "a", 1, at=1.0, takes_s=0.010)
    answer(m, "b", 1, at=1.0, takes_s=0.006)
    assert needed(m) == {"a"}
    answer(m, "b", 2, at=2.0, takes_s=0.002)
    assert needed(m) == {"b"}


def test_one_that_does_not_answer_is_not_relied_on() -> None:
    m = majority()
    needed(m, now=0.0)
    answer(m, "a", 1, at=1.0, takes_s=0.001)
    answer(m, "b", 1, at=1.0, takes_s=0.001)
    m.acknowledged("a", 2, 2.0)
    m.answered("a", 2, 2.001)  # an answer to something older
    assert needed(m, now=2.0015) == {"a"}
    assert needed(m, now=2.0025) == {"b"}


def test_who_is_not_connected_is_not_needed() -> None:
    m = majority()
    needed(m)
    m.disconnected("a")
    assert needed(m) == {"b"}
    m.disconnected("b")
    assert needed(m) == set()


def test_what_was_awaited_as_an_earlier_leader_says_nothing() -> None:
    m = majority()
    needed(m, now=0.0)
    m.acknowledged("a", 5, 0.0)
    m.choose(PEERS, 3, 100.0)
    assert m.needs("a")


class Pacer(Unpaced):
    """Counts how often it was woken."""

    def __init__(self) -> None:
        self.woken = 0

    def wake(self) -> None:
        self.woken += 1

    nudge = wake


class Led:
    """Three managers on one clock: A leads and needs B, but not C."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(raft_replay, "PATIENT", replace(raft_replay.PATIENT, spared_s=0.005))
        self.net = Net("ABC", folder)
        self.net["A"].campaign()
        self.net.settle()
        self.later(1.0)
        self.net.settle()
        self.net.drop_all()

    def later(self, seconds: float) -> None:
        self.net.now += seconds
        self.net["A"].engine._step_or_fail()


async def test_a_spared_follower_is_told_of_several_writes_at_once(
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
    net.deliver("A", "C")
    assert [command_of(each.command) for each in net["C"].stored.journal.entries[-2:]] == [b"1", b"2"]


async def test_when_who_is_needed_does_not_answer_the_other_does(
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


async def test_what_is_asked_while_an_answer_is_awaited_goes_with_it(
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


async def test_it_waits_for_an_answer_no_longer_than_others_are_spared(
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
