"""A worker's side of a restart and a host shutdown. tests/e2e/test_departures.py counts real requests."""

import asyncio
import selectors
import socket

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.worker.test_worker_agent import NET, assigned, bench, task

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.worker import shutdown_socket
from swarmnet.worker.shutdown_socket import ask_worker, serving_shutdown
from swarmnet.worker.swarm_mode.departure import Departure

__all__ = ["bench"]

STAYS, EVICTED = task(NET), task(NET, evicted_at={"seconds": 1})
STOPPING = task(NET, evicted_at={"seconds": 1}, desired_state=types.TASK_STATE_SHUTDOWN)


class SkippingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []


def duration_of(depart, tasks_at, *, session_until=999, alone=False, receipts_at=0):
    """Run a departure on a fake clock. The leader sends each list of `tasks_at` at its time."""
    clock = SkippingSelector()
    loop = asyncio.SelectorEventLoop(clock)
    loop.time = lambda: clock.now
    departure = Departure(
        lambda: None,
        lambda: asyncio.sleep(max(receipts_at - clock.now, 0)),
        lambda: clock.now < session_until,
    )

    def assign(tasks):
        assignment = assigned(*tasks)
        assignment.cluster_version, assignment.departure = CURRENT, departure.kind
        if alone:
            del assignment.gossip_peers[:], assignment.networks[0].peers[:]
        departure.assigned(assignment)

    assign([STAYS])
    for at, tasks in tasks_at.items():
        loop.call_at(at, assign, tasks)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(depart(departure))
    return round(clock.now)


@pytest.mark.parametrize(
    ("tasks_at", "options", "expected_s"),
    [
        pytest.param({}, {"alone": True}, 0, id="single host"),
        pytest.param({0.1: [STAYS]}, {}, 2, id="nothing moves"),
        pytest.param({0.1: [STAYS]}, {"receipts_at": 10}, 12, id="a peer stalls"),
        pytest.param({0.1: [STAYS]}, {"receipts_at": 999}, 19, id="this worker's pass hangs"),
        pytest.param({}, {"session_until": 0}, 7, id="no manager"),
        pytest.param({3: [STAYS], 4: [EVICTED], 8: [STOPPING], 12: []}, {}, 14, id="slow leader"),
        pytest.param({1: [EVICTED], 6: [STAYS]}, {}, 8, id="eviction is cancelled"),
        pytest.param({1: [EVICTED]}, {}, 35, id="no replacement starts"),
        pytest.param({1: [EVICTED]}, {"session_until": 4}, 11, id="leader is lost"),
    ],
)
def test_shutdown_waits_only_while_something_can_move(tasks_at, options, expected_s):
    assert duration_of(Departure.prepare_shutdown, tasks_at, **options) == expected_s


@pytest.mark.parametrize(("tasks_at", "expected_s"), [({1: [STAYS]}, 1), ({}, 3)])
def test_restart_waits_briefly_for_the_leader(tasks_at, expected_s):
    assert duration_of(Departure.announce_restart, tasks_at) == expected_s


async def test_withdrawn_task_is_the_last_resort_until_it_exits(bench):
    await bench.after(assigned(STAYS))
    for has_exited in (False, True):
        bench.tasks.has_exited = lambda _, answer=has_exited: answer
        await bench.agent.withdraw()
        ((endpoint, _),) = bench.gossip.published[NET]
        assert (endpoint.serving, endpoint.superseded) == (False, not has_exited)
    assert not bench.tasks.stopped


async def test_command_waits_only_for_the_worker_of_its_state_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(shutdown_socket, "_KEEPALIVE_S", 0.001)
    prepared = []

    async def prepare():
        prepared.append(await asyncio.sleep(0.02))

    async with serving_shutdown(tmp_path, tmp_path, prepare):
        await ask_worker(tmp_path, tmp_path.parent)
        assert not prepared
        await ask_worker(tmp_path, tmp_path)
        assert prepared


async def test_command_gives_up_on_a_hung_or_killed_worker(tmp_path, monkeypatch):
    monkeypatch.setattr(shutdown_socket, "SILENCE_TIMEOUT_S", 0.01)
    async with asyncio.timeout(TIMEOUT_S):
        with socket.create_server(str(tmp_path / "stop.sock"), family=socket.AF_UNIX):
            await ask_worker(tmp_path, tmp_path)
        await ask_worker(tmp_path, tmp_path)
