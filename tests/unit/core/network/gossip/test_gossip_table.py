from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.sim.cluster import signed

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.limits import MAX_ENTRIES_PER_OWNER, MAX_GAPS, MAX_JUMP
from swarmnet.core.network.gossip.messages import delta_frames
from swarmnet.core.network.gossip.table import Delta, Entry, LamportClock, Outcome, Table

START = 1000


def table(me: str = "me", start: int = START) -> Table:
    return Table(me, LamportClock(start))


def wanted(*ips: str, owner: str = "me") -> dict[str, tuple[Endpoint, bytes]]:
    return {each[0].id: each for each in (signed(owner, ip) for ip in ips)}


def endpoint_ids(found: Table) -> set[str]:
    return {entry.endpoint_id for entry in found.visible()}


def publish(owner: Table, *ips: str) -> Delta:
    delta = owner.publish(wanted(*ips), 0.0)
    assert delta is not None
    return delta


def changes(owner: Table, since: int) -> Delta:
    """Return one delta with the changes of the row "me" after `since`, which overlaps the published ones."""
    row = owner.row("me")
    assert row is not None
    return Delta("me", since, row.known, tuple(each for each in row.entries.values() if each.time > since))


def test_publish_returns_a_full_row_first_then_only_changes() -> None:
    mine = table()
    first = publish(mine, "10.0.1.3", "10.0.1.4")
    assert (first.since, [e.deleted for e in first.entries]) == (0, [False, False])
    assert mine.publish(wanted("10.0.1.3", "10.0.1.4"), 0.0) is None
    second = publish(mine, "10.0.1.4")
    assert second.since == first.until
    assert [(e.endpoint_id, e.deleted) for e in second.entries] == [("task-10.0.1.3", True)]


def test_empty_owner_is_silent_until_it_must_refute_stale_entries() -> None:
    mine, others = table(), table("other")
    others.apply(publish(table(), "10.0.1.3"), 0.0)
    assert mine.publish({}, 0.0) is None
    assert mine.apply(Delta("me", 0, START + 1, ()), 0.0) is Outcome.DISPUTED
    assert others.apply(mine.reissue(0.0), 0.0) is Outcome.APPLIED
    assert endpoint_ids(others) == set()


def test_in_order_deltas_apply_exactly_once() -> None:
    mine, other = table(), table("other")
    for ips in (["10.0.1.3"], ["10.0.1.3", "10.0.1.4"], ["10.0.1.4"]):
        delta = publish(mine, *ips)
        assert other.apply(delta, 0.0) is Outcome.APPLIED
        assert other.apply(delta, 0.0) is Outcome.STALE
        assert endpoint_ids(other) == {f"task-{ip}" for ip in ips}
        assert other.digest == mine.digest


def test_out_of_order_delta_applies_and_its_gap_is_filled_later() -> None:
    mine, other = table(), table("other")
    deltas = [publish(mine, "10.0.1.3"), publish(mine, "10.0.1.3", "10.0.1.4"), publish(mine, "10.0.1.4")]
    assert other.apply(deltas[2], 0.0) is Outcome.APPLIED
    assert other.apply(deltas[2], 0.0) is Outcome.STALE
    assert other.known("me") == 0
    assert other.apply(deltas[0], 0.0) is Outcome.APPLIED
    assert endpoint_ids(other) == set()  # deleted since
    assert other.apply(deltas[1], 0.0) is Outcome.APPLIED
    assert (endpoint_ids(other), other.digest) == ({"task-10.0.1.4"}, mine.digest)


def test_full_row_updates_a_peer_that_is_behind_the_reaped_tombstones() -> None:
    mine, late = table(), table("late")
    late.apply(publish(mine, "10.0.1.3", "10.0.1.4"), 0.0)
    mine.publish(wanted("10.0.1.4"), 5.0)
    mine.reap(before=5.0)
    assert len(mine) == 2
    mine.reap(before=5.1)
    assert len(mine) == 1
    repair = mine.reissue(6.0)
    assert (repair.since, len(repair.entries)) == (0, 1)
    late.apply(repair, 6.0)
    assert (endpoint_ids(late), late.digest) == (endpoint_ids(mine), mine.digest)


def test_gap_that_outlives_its_tombstone_needs_a_repair() -> None:
    mine, other = table(), table("other")
    first, second = publish(mine, "10.0.1.3"), publish(mine)
    other.apply(second, 0.0)
    other.reap(before=1.0)
    other.apply(first, 1.0)
    assert other.digest != mine.digest
    other.apply(second, 2.0)
    assert (endpoint_ids(other), other.digest) == (set(), mine.digest)


def test_first_delta_after_a_restart_removes_old_entries() -> None:
    other = table("other")
    other.apply(publish(table(), "10.0.1.3", "10.0.1.4"), 0.0)
    again = table(start=START + 60_000)
    other.apply(publish(again, "10.0.1.4"), 1.0)
    assert (endpoint_ids(other), other.digest) == ({"task-10.0.1.4"}, again.digest)


def test_full_row_in_pieces_converges_in_either_order() -> None:
    mine, other, late = table(), table("other"), table("late")
    late.apply(publish(mine, "10.0.9.1"), 0.0)
    full = publish(mine, *(f"10.0.1.{last}" for last in range(3, 43)))
    mine.reap(before=1.0)
    pieces = [piece for piece, _ in delta_frames(changes(mine, 0))]
    assert len(pieces) > 2
    for piece in pieces:
        other.apply(piece, 0.0)
    for piece in reversed(pieces):
        late.apply(piece, 0.0)
    assert other.digest == late.digest == mine.digest
    assert endpoint_ids(other) == endpoint_ids(late) == endpoint_ids(mine)
    assert len(endpoint_ids(mine)) == 40
    assert full.until == pieces[-1].until


def test_forged_delta_is_refuted_with_a_newer_full_row() -> None:
    mine, other = table(), table("other")
    other.apply(publish(mine, "10.0.1.3"), 0.0)
    forged = Delta("me", 0, START + 500, (Entry("me", "ghost", START + 400),))
    assert other.apply(forged, 0.0) is Outcome.APPLIED
    assert endpoint_ids(other) == set()
    assert mine.apply(forged, 0.0) is Outcome.DISPUTED
    answer = mine.reissue(0.0)
    assert answer.until > forged.until
    other.apply(answer, 0.0)
    assert (endpoint_ids(other), other.digest) == (endpoint_ids(mine), mine.digest)
    assert endpoint_ids(mine) == {"task-10.0.1.3"}


def test_echo_of_own_delta_is_stale() -> None:
    mine = table()
    assert mine.apply(publish(mine, "10.0.1.3"), 0.0) is Outcome.STALE


def test_implausibly_late_time_is_rejected() -> None:
    others = table()
    assert others.apply(Delta("other", 0, START + MAX_JUMP + 1, ()), 0.0) is Outcome.STALE
    assert publish(others, "10.0.1.3").until == START + 1


def test_rows_can_be_hidden_and_shown_again() -> None:
    others = table()
    others.apply(Delta("dead", 0, START, ()), 0.0)
    before = others.digest
    assert not others.hide("dead", hidden=True)
    assert others.digest != before
    endpoint, signature = signed("alive", "10.0.1.3")
    others.apply(Delta("alive", 0, START + 1, (Entry("alive", "t", START + 1, endpoint, signature),)), 0.0)
    assert others.hide("alive", hidden=True)
    assert others.visible() == []
    assert others.hide("alive", hidden=False)
    assert not others.hide("alive", hidden=False)
    assert [entry.owner for entry in others.visible()] == ["alive"]


def test_forget_drops_the_owners_rows() -> None:
    others = table()
    empty = others.digest
    others.apply(publish(table("a"), "10.0.1.3"), 0.0)
    assert others.forget(["a", "b"])
    assert not others.forget(["a"])
    assert (len(others), others.digest) == (0, empty)


def test_row_at_its_limit_rejects_more_entries() -> None:
    full = table()
    many = tuple(Entry("other", str(number), START) for number in range(MAX_ENTRIES_PER_OWNER))
    assert full.apply(Delta("other", 0, START, many), 0.0) is Outcome.APPLIED
    more = Delta("other", START, START + 1, (Entry("other", "more", START + 1),))
    assert full.apply(more, 0.0) is Outcome.STALE
    assert len(full) == MAX_ENTRIES_PER_OWNER


def test_gaps_are_bounded() -> None:
    others = table()
    outcomes = [others.apply(Delta("other", 10 * n, 10 * n + 1, ()), 0.0) for n in range(1, MAX_GAPS + 9)]
    assert outcomes == [Outcome.APPLIED] * MAX_GAPS + [Outcome.STALE] * 8
    assert others.apply(Delta("other", 0, 10, ()), 0.0) is Outcome.APPLIED


def test_in_order_delta_evicts_out_of_order_entries() -> None:
    mine, other = table(), table("other")
    other.apply(Delta("me", 0, START, ()), 0.0)
    junk = tuple(Entry("me", str(number), START + 100) for number in range(MAX_ENTRIES_PER_OWNER))
    assert other.apply(Delta("me", START + 50, START + 100, junk), 0.0) is Outcome.APPLIED
    assert other.apply(publish(mine, "10.0.1.3"), 0.0) is Outcome.APPLIED
    assert endpoint_ids(other) == {"task-10.0.1.3"}
    assert len(other) == 1


@given(
    st.lists(st.sets(st.sampled_from(["10.0.1.3", "10.0.1.4", "10.0.1.5"])), min_size=1, max_size=8),
    st.randoms(use_true_random=False),
)
def test_the_order_of_arrival_does_not_matter(history: list[set[str]], shuffle: object) -> None:
    """Deltas and repairs arrive shuffled, so some changes arrive twice."""
    mine, other = table(), table("other")
    deltas = []
    for ips in history:
        if (delta := mine.publish(wanted(*sorted(ips)), 0.0)) is not None:
            deltas += [delta, changes(mine, shuffle.choice([0, delta.since]))]  # type: ignore[attr-defined]
    shuffle.shuffle(deltas)  # type: ignore[attr-defined]
    for delta in deltas:
        other.apply(delta, 0.0)
    assert other.digest == mine.digest
    assert endpoint_ids(other) == endpoint_ids(mine)


def test_later_piece_of_a_full_row_keeps_tombstones() -> None:
    """A receiver may apply that piece in place of the incremental delta with the tombstone."""
    mine, others, late = table(), table("other"), table("late")
    first = publish(mine, "10.0.0.2")
    second = publish(mine, *(f"10.0.0.{last}" for last in range(3, 30)))
    for delta in (first, second):
        others.apply(delta, 0.0)
    late.apply(first, 0.0)
    begun, *_ = delta_frames(second)
    late.apply(begun[0], 0.0)
    for piece, _ in delta_frames(changes(others, 0))[1:]:
        late.apply(piece, 0.0)
    assert late.known("me") == second.until
    assert endpoint_ids(late) == endpoint_ids(others)


def renewed() -> tuple[Table, Table, list[Delta]]:
    """Return an owner's table, a peer that missed one deletion, and the pieces of the owner's full row."""
    mine, other = table(), table("other")
    ips = [f"10.0.1.{number}" for number in range(2, 22)]
    other.apply(publish(mine, *ips), 0.0)
    publish(mine, *ips[1:])
    return mine, other, [piece for piece, _ in delta_frames(mine.reissue(0.0))]


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_full_row_in_pieces_removes_only_deleted_entries(order: tuple[int, ...]) -> None:
    mine, other, pieces = renewed()
    for index in order:
        other.apply(pieces[index], 0.0)
        assert endpoint_ids(other) >= endpoint_ids(mine)
        assert len(other.visible()) == len(endpoint_ids(other))
    assert endpoint_ids(other) == endpoint_ids(mine)


def test_awaited_entries_are_dropped_with_their_signing_key() -> None:
    _, other, pieces = renewed()
    other.apply(pieces[0], 0.0)
    assert other.drop_unless(lambda *_: False)
    assert (endpoint_ids(other), len(other)) == (set(), 0)


@pytest.mark.parametrize("in_full", [False, True])
def test_row_is_incomplete_until_the_entries_of_a_retired_signing_key_are_replaced(in_full):
    mine, other = table(), table("other")
    other.apply(publish(mine, "10.0.1.3", "10.0.1.4"), 0.0)
    other.drop_unless(lambda *_: False)
    other.apply(publish(mine, "10.0.1.3"), 0.0)
    assert not other.is_complete("me")
    change = publish(mine, "10.0.1.5")
    other.apply(mine.reissue(0.0) if in_full else change, 0.0)
    assert other.is_complete("me")
