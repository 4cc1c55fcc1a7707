"""Event loop lag: the recent maximum, and the part caused by the process's own work."""

import asyncio
import time
from pathlib import Path

import pytest
from tests.support.permissive import SoundUplink
from tests.unit.local_raft import commit, fill, node

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.host.daemon.metrics import expose
from swarmnet.manager.dispatcher.liveness import Liveness
from swarmnet.manager.lag import REMEMBERED_S, LoopLag
from swarmnet.manager.metrics import Reading


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def test_longest_delay_expires() -> None:
    clock = Clock()
    lag = LoopLag(clock)
    for at, late, cpu in ((100, 0.3, 0.1), (101, 0.2, 0.2), (102, 0.01, 0.01)):
        lag.note(at, late, cpu)
    clock.now = 102
    assert lag.longest_s() == (0.3, 0.2)
    clock.now = 100 + REMEMBERED_S + 0.5
    assert lag.longest_s() == (0.2, 0.2)
    clock.now = 103 + REMEMBERED_S
    assert lag.longest_s() == (0.0, 0.0)


async def test_blocking_work_counts_as_busy_and_descheduling_does_not() -> None:
    lag = LoopLag()
    running = asyncio.create_task(lag.run())
    await asyncio.sleep(0.02)
    end = time.process_time() + 0.08
    while time.process_time() < end:
        pass
    await asyncio.sleep(0.02)
    late, working = lag.longest_s()
    assert late >= working > 0.05
    time.sleep(0.3)  # noqa: ASYNC251  as if other processes had the CPU
    await asyncio.sleep(0.02)
    late, working = lag.longest_s()
    assert late > 0.25 > working
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize(
    ("cpu_share", "requested", "ticks"), [(0.0, False, 2), (0.5, False, 50), (0.0, True, 25)]
)
async def test_probe_slows_down_only_while_the_manager_is_idle(
    monkeypatch: pytest.MonkeyPatch, cpu_share: float, requested: bool, ticks: int
) -> None:
    clock = Clock()
    lag = LoopLag(clock, lambda: cpu_share * clock.now)

    async def ticks_in_a_second() -> int:
        before = sum(lag.late.counts)
        for _ in range(1000):
            clock.now += 0.001
            await asyncio.sleep(0)
        return sum(lag.late.counts) - before

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", clock)
        running = asyncio.create_task(lag.run())
        await ticks_in_a_second()
        if requested:
            lag.expect_work()
        counted = await ticks_in_a_second()
        running.cancel()
    assert counted == pytest.approx(ticks, rel=0.15, abs=1)
    assert lag.responsive_time() == clock.now, "a long interval is not a stall"


def test_lag_is_exported_as_metrics() -> None:
    lag = LoopLag(Clock())
    lag.note(100, 0.06, 0.03)
    text = expose(Reading(lag=lag), Path("/")).decode()
    assert "swarmnet_event_loop_lag_max_seconds 0.06" in text
    assert "swarmnet_event_loop_busy_max_seconds 0.03" in text
    assert 'swarmnet_event_loop_lag_seconds_bucket{le="0.05"} 0.0' in text
    assert 'swarmnet_event_loop_lag_seconds_bucket{le="0.075"} 1.0' in text


def test_manager_stall_does_not_mark_workers_down() -> None:
    """The manager is suspended while its workers keep sending heartbeats."""
    clock = Clock()
    lag, liveness = LoopLag(clock), Liveness(SoundUplink())
    state = new_state()
    fill(state, *(node(f"w{n}", n) for n in (1, 2)))

    def down() -> set[str]:
        commit(state, lambda transaction: liveness.plan(transaction, lag.responsive_time()))
        return {each.hostname for each in state.all(types.Node) if each.state == types.NODE_STATE_DOWN}

    def receive_heartbeats(*names: str, seconds: int) -> None:
        for _ in range(100 * seconds):
            clock.now += 0.01
            lag.note(clock.now, 0.005, 0)
            for name in names:
                liveness.record_contact(f"node-{name}", lag.responsive_time())

    receive_heartbeats("w1", "w2", seconds=1)
    clock.now += 3600
    assert down() == set(), "it has read nothing yet"
    lag.note(clock.now, 3600, 0)
    assert down() == set()
    receive_heartbeats("w1", seconds=20)
    assert down() == {"w2"}
