"""Elections: the timer on its own, and pre-votes and votes between managers."""

from pathlib import Path

import pytest
from pysyncobj import syncobj
from tests.unit.raft_replay import NO_TIMEOUTS, Net

from swarmnet.manager.raft.election import Election
from swarmnet.manager.raft.member import LogEnd


def timer(now: float = 0.0) -> Election:
    """Return an election timer whose timeout is always the minimum, 1 s."""
    return Election(1.0, 2.0, lambda least, _most: least, now)


def test_timer_expires_when_the_leader_is_silent() -> None:
    election = timer()
    election.leader_heard(10.0)
    assert election.has_leader(10.9)
    assert not election.is_due(10.9)
    assert election.is_due(11.0)
    assert not election.has_leader(11.0)


def test_followers_campaign_in_turn_after_losing_the_leaders_connection() -> None:
    first, second = timer(), timer()
    for turn, election in enumerate((first, second)):
        election.leader_heard(10.0)
        election.leader_lost(10.0, turn)
        assert not election.has_leader(10.0)
    assert first.deadline < second.deadline < 11.0
    second.leader_heard(10.05)
    assert second.has_leader(10.05)
    assert second.deadline == 11.05


def test_restarted_manager_assumes_a_live_leader() -> None:
    """It grants no vote until its peers have had time to detect a rollback."""
    started = timer(10.0)
    assert started.has_leader(10.9)
    assert not started.has_leader(11.0)


def test_pre_votes_count_within_one_term() -> None:
    election = timer()
    election.start_pre_vote(1.0, 7)
    assert not election.has_quorum(7, ["b", "c", "d", "e"])
    election.record_grant("b", 7)
    election.start_pre_vote(1.1, 7)
    election.record_grant("b", 7)
    election.record_grant("non-member", 7)
    assert not election.has_quorum(7, ["b", "c", "d", "e"])
    election.record_grant("c", 7)
    assert election.has_quorum(7, ["b", "c", "d", "e"])
    election.start_pre_vote(2.0, 8)
    election.record_grant("d", 7)
    assert not election.has_quorum(8, ["b", "c", "d", "e"])


def test_hearing_a_leader_cancels_the_pre_vote() -> None:
    election = timer()
    election.start_pre_vote(1.0, 7)
    election.record_grant("b", 7)
    election.leader_heard(1.1)
    election.record_grant("c", 7)
    assert not election.has_quorum(7, ["b", "c"])


def test_sole_manager_is_its_own_quorum() -> None:
    election = timer()
    election.start_pre_vote(1.0, 0)
    assert election.has_quorum(0, [])


def test_log_with_the_later_term_is_more_up_to_date() -> None:
    assert LogEnd(2, 5).is_at_least(LogEnd(1, 9))
    assert LogEnd(2, 5).is_at_least(LogEnd(2, 5))
    assert not LogEnd(2, 5).is_at_least(LogEnd(2, 6))


def test_paused_time_does_not_count_towards_the_timeout() -> None:
    election = timer()
    election.leader_heard(10.0)
    election.postpone(5.0)
    assert election.has_leader(15.9)
    assert not election.is_due(15.9)
    assert election.is_due(16.0)


async def led_by_a(folder: Path) -> Net:
    net = Net("ABC", folder)
    net["A"].campaign()
    net.settle()
    assert net["A"].leading == [True]
    return net


async def test_partitioned_manager_does_not_depose_the_leader(tmp_path: Path) -> None:
    net = await led_by_a(tmp_path)
    term = net["A"].raft.term
    for _ in range(5):
        net["C"].miss_leader()
        net.drop("C", "AB")
    net["A"].put(b"meanwhile")
    net.drop("A", "C")
    net.settle("AB")
    assert net["C"].raft.term == term
    net["C"].miss_leader()
    net.settle()
    assert [each.raft.term for each in net.replicas.values()] == [term] * 3
    assert net["A"].leading == [True]
    assert net["C"].applied == [b"meanwhile"]


async def test_managers_that_miss_their_leader_elect_another(tmp_path: Path) -> None:
    net = await led_by_a(tmp_path)
    net["C"].forget_leader()
    net["B"].miss_leader()
    net.settle("BC")
    assert net["B"].leading == [True]
    net.drop("A", "BC")
    net["A"].step()
    net.settle()
    assert net["A"].leading == [True, False]


@pytest.mark.parametrize(("counts", "leading"), [(False, [True]), (True, [True, False])])
async def test_paused_leader_does_not_step_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, counts: bool, leading: list[bool]
) -> None:
    now = 100.0
    monkeypatch.setattr(syncobj, "monotonicTime", lambda: now)
    net = await led_by_a(tmp_path)
    now += 2 * NO_TIMEOUTS.fallback_s
    if not counts:
        net["A"].engine.candidacy.on_stall(2 * NO_TIMEOUTS.fallback_s)
    net["A"].step()
    assert net["A"].leading == leading


async def test_a_vote_is_refused_while_the_leader_is_heard(tmp_path: Path) -> None:
    net = await led_by_a(tmp_path)
    net["B"].raft.campaign()
    net["B"].engine._step()
    net.exchange("B", "C")
    net.exchange("B", "A")
    assert net["B"].leading == []
    assert net["C"].raft.term < net["B"].raft.term


async def test_failed_candidate_with_a_higher_term_rejoins(tmp_path: Path) -> None:
    """The leader learns of the higher term from the reply to its next append."""
    net = await led_by_a(tmp_path)
    net["C"].raft.campaign()
    net["C"].engine._step()
    net.drop("C", "AB")
    net.settle()
    assert net["A"].leading == [True, False]
    for name in "AB":
        net[name].forget_leader()
    net["A"].miss_leader()
    net.settle()
    assert net["A"].leading[-1]
    net["A"].put(b"after")
    net.settle()
    assert [each.applied for each in net.replicas.values()] == [[b"after"]] * 3


async def test_manager_with_the_longer_log_campaigns_instead_of_the_requester(tmp_path: Path) -> None:
    net = await led_by_a(tmp_path)
    net["A"].put(b"word")
    net.exchange("A", "B")
    net.drop_all()
    for name in "BC":
        net[name].forget_leader()
    net["C"].miss_leader()
    net.drop("C", "A")
    net.drop("B", "A")
    net.settle("BC")
    assert net["C"].leading == []
    assert net["B"].leading == [True]
    assert net["C"].applied == [b"word"]
