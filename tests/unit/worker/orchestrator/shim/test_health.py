"""Tests of the health state machine."""

from __future__ import annotations

from swarmnet.worker.orchestrator.shim.health import Health


def health(interval: float = 30, start_period: float = 0, start_interval: float = 5) -> Health:
    return Health((interval, 30, start_period, start_interval), 3, 0)


def test_checks_run_quickly_until_first_success() -> None:
    checked = health()
    times = []
    for _ in range(8):
        times.append(round(checked.due, 1))
        assert not checked.record(False, checked.due)
    assert times == [0.1, 0.3, 0.7, 1.5, 3.1, 6.3, 11.3, 16.3]
    checked.record(True, 20)
    assert (checked.healthy, checked.due) == (True, 50)


def test_failures_count_only_after_the_start_period() -> None:
    checked = health(interval=10, start_period=20)
    assert not checked.record(False, 19.9)
    assert checked.due == 20
    assert [checked.record(False, at) for at in (20, 30, 40)] == [False, False, True]


def test_success_resets_the_failure_count() -> None:
    checked = health(interval=1)
    results = [True, False, False, True, False, False, False]
    assert [checked.record(result, 10 + n) for n, result in enumerate(results)] == [False] * 6 + [True]
