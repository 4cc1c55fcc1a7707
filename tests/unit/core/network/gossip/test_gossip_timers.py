from math import inf

from swarmnet.core.network.gossip.timers import Due, Timers


def test_timers_expire_by_deadline_then_insertion_order() -> None:
    timers: Timers[str] = Timers()
    for at, value in ((2.0, "c"), (1.0, "a"), (1.0, "b")):
        timers.set(at, value)
    assert timers.due(0.9) is None
    assert [timers.due(1.0), timers.due(1.0), timers.due(1.0)] == [
        Due("a", 1.0, postponed=False),
        Due("b", 1.0, postponed=False),
        None,
    ]
    assert timers.next_deadline() == 2.0


def test_dropped_timer_does_not_set_the_deadline() -> None:
    timers: Timers[str] = Timers()
    first, second = timers.set(1.0, "a"), timers.set(2.0, "b")
    timers.set(3.0, "c")
    timers.drop(second)
    assert timers.next_deadline() == 1.0
    timers.drop(first)
    assert timers.next_deadline() == 3.0
    assert timers.due(3.0) == Due("c", 3.0, postponed=False)
    assert timers.next_deadline() == inf


def test_dropping_an_expired_timer_has_no_effect() -> None:
    timers: Timers[str] = Timers()
    taken = timers.set(1.0, "a")
    assert timers.due(1.0) is not None
    timers.set(1.0, "b")
    timers.drop(taken)
    assert timers.due(1.0) == Due("b", 1.0, postponed=False)
