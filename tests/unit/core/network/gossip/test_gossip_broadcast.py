from math import inf
from random import Random

import pytest

from swarmnet.core.network.gossip.broadcast import Body, Broadcast, Pace, rounds_for
from swarmnet.core.network.gossip.limits import MAX_QUEUED, MAX_ROUND_DATAGRAMS
from swarmnet.core.network.gossip.timing import Timing

TIMING = Timing()


def pace() -> Pace:
    return Pace(TIMING, Random(1))


def queue() -> Broadcast:
    return Broadcast(TIMING, pace())


def frames(bodies: list[Body]) -> list[bytes]:
    return [body.frames for body in bodies]


@pytest.mark.parametrize(("members", "rounds"), [(1, 2), (9, 2), (50, 2), (200, 2), (1000, 3), (10_000, 3)])
def test_update_is_transmitted_log_n_times(members: int, rounds: int) -> None:
    assert rounds_for(members) == rounds
    updates = queue()
    updates.put("a", b"update", 0.0)
    sent = 0
    while updates.due < inf:
        sent += len(updates.round(1000, members, updates.due))
    assert sent == rounds


def test_first_round_is_immediate_and_second_follows_shortly() -> None:
    updates = queue()
    updates.put("a", b"update", 10.0)
    assert updates.due == 10.0
    updates.round(1000, 5, 10.0)
    assert 10.0 + 0.7 * TIMING.repeat_s[0] <= updates.due <= 10.0 + 1.3 * TIMING.repeat_s[0]
    updates.put("b", b"more", 10.001)
    assert updates.due == 10.001


def test_rounds_are_rate_limited_and_shared_under_load() -> None:
    updates, now, rounds, bodies = queue(), 0.0, 0, list[bytes]()
    for number in range(1000):  # one each millisecond
        now = number / 1000
        updates.put(number, b"%03d" % number, now)
        if updates.due <= now:
            rounds += 1
            bodies += frames(updates.round(1400, 100, now))
    assert rounds <= TIMING.burst_rounds + 1.0 / TIMING.round_period_s + 1
    sent = b"".join(bodies)
    assert all(b"%03d" % number in sent for number in range(900))


@pytest.mark.parametrize(("members", "more"), [(200, 0), (1000, 1)])
def test_fanout_grows_by_one_in_large_clusters(members: int, more: int) -> None:
    updates = queue()
    updates.put("a", b"one", 0.0)
    assert updates.round(1000, members, 0.0)[0].fanout == TIMING.fanout + more


def test_duplicated_update_is_not_retransmitted_under_load() -> None:
    updates = queue()
    for number in range(TIMING.burst_rounds):
        updates.put(number, b"old", 0.0)
        updates.round(1000, 100, 0.0)
    updates.put("duplicate", b"duplicate", 0.0)
    updates.put("alone", b"alone", 0.0)
    (sent,) = updates.round(1000, 100, 0.0)
    assert b"duplicate" in sent.frames
    assert sent.fanout == TIMING.busy_fanout < TIMING.fanout
    updates.mark_duplicate("duplicate")
    assert b"alone" not in b"".join(frames(updates.round(1000, 100, 0.05)))  # still waiting for duplicates
    later = [updates.round(1000, 100, 0.1 * number) for number in range(1, 6)]
    repeated = b"".join(body.frames for bodies in later for body in bodies)
    assert b"alone" in repeated
    assert b"duplicate" not in repeated


def test_late_rounds_slow_the_pace_and_punctual_ones_restore_it() -> None:
    slow = pace()
    for number in range(1, 40):
        slow.spend(number * 1.0, number * 1.0 + 0.4)
    assert slow.period_s == TIMING.slowest_round_period_s
    for number in range(1, 40):
        slow.spend(100.0 + number, 100.0 + number)
    assert slow.period_s == TIMING.round_period_s


def test_new_frame_replaces_the_queued_one_and_resets_its_count() -> None:
    updates = queue()
    updates.put("a", b"one", 0.0)
    updates.round(1000, 5, 0.0)
    updates.put("a", b"two", 0.1)
    assert updates.frames(1000) == b"two"
    assert updates.round(1000, 5, 0.1) == [Body(b"two", first=True, fanout=TIMING.fanout)]
    assert updates.round(1000, 5, 0.3) == [Body(b"two", first=False, fanout=TIMING.fanout)]
    assert len(updates) == 0


def test_datagram_with_an_unsent_update_is_marked_first() -> None:
    updates = queue()
    updates.put("old", b"o" * 600, 0.0)
    updates.round(1000, 5, 0.0)
    updates.put("new", b"n" * 600, 0.02)
    sent = updates.round(1000, 5, 0.04)
    assert [(body.frames[:1], body.first) for body in sent] == [(b"o", False), (b"n", True)]


def test_round_is_limited_and_the_rest_goes_in_the_next() -> None:
    updates = queue()
    for number in range(3 * MAX_ROUND_DATAGRAMS):
        updates.put(number, bytes([number]) * 600, 0.0)
    first = updates.round(1400, 5, 0.0)
    assert len(first) == MAX_ROUND_DATAGRAMS
    assert all(len(body) == 1200 for body in frames(first))
    assert updates.due == 0.0
    left = b"".join(frames(updates.round(1400, 5, 0.0)))
    assert bytes([3 * MAX_ROUND_DATAGRAMS - 1]) in left


def test_mostly_empty_datagram_is_held_back_under_load() -> None:
    updates = queue()
    for number in range(TIMING.burst_rounds):
        updates.put(number, b"old", 0.0)
        updates.round(1400, 100, 0.0)
    for number in range(3):
        updates.put(str(number), bytes([number]) * 600, 0.0)
    assert [len(body) for body in frames(updates.round(1400, 100, 0.0))] == [1200]
    assert updates.due <= 1.1 * TIMING.round_period_s
    assert bytes([2]) * 600 in frames(updates.round(1400, 100, updates.due))[0]


def test_piggybacking_takes_what_fits_and_is_not_a_transmission() -> None:
    updates = queue()
    assert updates.frames(1000) == b""
    for frame in (b"aaaa", b"bbbb", b"cccc"):
        updates.put(frame, frame, 0.0)
    for _ in range(9):
        assert updates.frames(9) == b"aaaabbbb"
    assert updates.due == 0.0
    assert updates.has_unsent


def test_the_queue_is_bounded_and_drops_the_oldest() -> None:
    updates = queue()
    updates.put("sent", b"sent", 0.0)
    updates.round(1000, 5, 0.0)
    for index in range(MAX_QUEUED):
        updates.put(index, b"n", 0.0)
    assert len(updates) == MAX_QUEUED
    assert b"sent" not in updates.frames(10**6)
