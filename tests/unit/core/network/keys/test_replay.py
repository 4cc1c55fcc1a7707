import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.core.network.keys.replay import WINDOW, ReplayWindow


def test_each_counter_is_accepted_once_in_any_order() -> None:
    window = ReplayWindow()
    assert [window.accept(counter) for counter in (3, 1, 2, 3, 1, 2)] == [
        True,
        True,
        True,
        False,
        False,
        False,
    ]


@pytest.mark.parametrize(("behind", "accepted"), [(WINDOW - 1, True), (WINDOW, False)])
def test_counter_older_than_the_window_is_rejected(behind: int, accepted: bool) -> None:
    window = ReplayWindow()
    window.accept(5000)
    assert window.accept(5000 - behind) is accepted


def test_freshness_check_does_not_record_the_counter() -> None:
    window = ReplayWindow()
    assert window.is_fresh(7)
    assert window.is_fresh(7)
    assert not window.is_fresh(0)


def test_large_jump_clears_the_window() -> None:
    window = ReplayWindow()
    window.accept(1)
    assert window.accept(1 << 63)
    assert not window.accept(1)
    assert window.accept((1 << 63) - 1)


def test_counter_is_too_old_once_it_leaves_the_window() -> None:
    window = ReplayWindow()
    window.accept(5000)
    assert not window.is_too_old(5000 - WINDOW + 1)
    assert window.is_too_old(5000 - WINDOW)


@given(st.lists(st.integers(1, 3 * WINDOW)))
def test_window_agrees_with_a_reference_set(counters: list[int]) -> None:
    window, seen, highest = ReplayWindow(), set[int](), 0
    for counter in counters:
        expected = counter not in seen and highest - counter < WINDOW
        assert window.accept(counter) is expected
        seen.add(counter)
        highest = max(highest, counter)


@pytest.mark.parametrize("step", [1, 33, WINDOW - 1, 2 * WINDOW, 2 * WINDOW + 65])
def test_each_counter_is_accepted_once_while_the_ring_is_reused(step: int) -> None:
    window = ReplayWindow()
    for highest in range(step, 5 * WINDOW, step):
        assert all(map(window.accept, range(highest, highest - min(step, WINDOW), -1)))
        assert not any(window.accept(highest - behind) for behind in (0, 1, step, WINDOW - 1))


def test_late_counters_are_accepted_after_the_first_message() -> None:
    window = ReplayWindow()
    assert all(map(window.accept, range(WINDOW, 0, -1)))
