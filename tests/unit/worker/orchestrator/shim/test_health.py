"""Tests of the health state machine."""

from swarmnet.worker.orchestrator.shim.health import Health


def health(interval: float = 30, start_period: float = 0, start_interval: float = 5) -> Health:
    return Health((interval, 30, start_period, start_interval), 3, 0)


def test_first_check_waits_one_interval() -> None:
    assert health().due == 30


def test_start_interval_applies_until_the_first_success() -> None:
    checked = health(start_period=60)
    assert checked.due == 5
    checked.record(False, 6)
    assert checked.due == 11
    checked.record(True, 12)
    assert (checked.healthy, checked.due) == (True, 42)


def test_failures_count_only_for_checks_that_begin_after_the_start_period() -> None:
    checked = health(interval=10, start_period=20)
    assert [checked.record(False, at) for at in (21, 31, 41, 51)] == [False, False, False, True]


def test_success_resets_the_failure_count() -> None:
    checked = health(interval=1)
    results = [True, False, False, True, False, False, False]
    assert [checked.record(result, 10 + n) for n, result in enumerate(results)] == [False] * 6 + [True]
