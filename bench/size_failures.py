"""Managers and workers that die, and what becomes of those that were well."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from signal import SIGKILL
from typing import Final

import grpc.aio
from bench.report import Report, Target
from bench.size_state import Shape
from bench.size_swarm import Swarm, Swarms
from tests.e2e.manager_process import answered, eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, HEARTBEATS_MISSED_DOWN
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.dispatcher.liveness import FIND_LEADER_S

SILENCE_S: Final = HEARTBEAT_PERIOD_S * HEARTBEATS_MISSED_DOWN
_READY_S: Final = {200: 3.0, 400: 5.0, 1000: 12.0}
"""By the number of workers, until all are ready again."""
GIVEN_UP_S: Final = SILENCE_S + FIND_LEADER_S
"""From when a manager leads: whoever does not come to it has time to find it first."""
_WATCHED_S: Final = GIVEN_UP_S + 5.0
"""After a manager has come to lead: whoever it holds for dead is so by then."""
_TIMEOUT_S: Final = 120.0
_QUIET_S: Final = 10.0
_POLL_S: Final = 0.1


async def leader_dies(report: Report, swarms: Swarms) -> None:
    sizes = list(_READY_S.items())
    for workers, target_s in sizes[:1] if report.smoke else sizes:
        shape = swarms.scaled(Shape(workers, services=workers // 10, replicas=20))
        async with swarms.running(shape) as here:
            died, at = await _kill_leader(here)
            leader = await here.leader()
            leads, cpu_s = time.monotonic(), leader.cpu_s()
            ready_s = await _all_ready(here, died)
            cpu_s = leader.cpu_s() - cpu_s
            await asyncio.sleep(max(0.0, leads + report.wait_s(_WATCHED_S) - time.monotonic()))
            down, replaced = await _harmed(here, at)
        what = f"the leader of {shape.workers} workers dies"
        if ready_s >= _TIMEOUT_S:
            report.fail(f"{what}: the workers did not become ready again")
        _report(report, f"{what}: marked down", "workers", down, 0)
        _report(report, f"{what}: tasks replaced", "tasks", replaced, 0)
        _report(report, f"{what}: until all are ready", "s", ready_s, target_s)
        _report(report, f"{what}: processor time of the next one until then", "s", cpu_s, None)


async def leader_and_workers_die(report: Report, swarms: Swarms) -> None:
    shape = swarms.scaled(Shape(240, services=24, replicas=20, images=60))
    async with swarms.running(shape) as here:
        for fleet in here.fleets:
            await fleet.kill()
        await _kill_leader(here)
        await here.leader()
        leads = time.monotonic()

        async def given_up() -> bool:
            ask = here.ask(await here.leader())
            listed = await answered(ask.ListServices(control.ListRequest(), timeout=10))
            return not any(each.running for each in listed.services)

        took_s = await _until(given_up, leads, report.wait_s(_TIMEOUT_S))
    what = f"the leader and {shape.workers} workers with {shape.images} images die"
    _report(report, f"{what}: tasks given up after the deadline", "s", max(took_s - GIVEN_UP_S, 0.0), 5.0)


async def managers_restart(report: Report, swarms: Swarms) -> None:
    shape = swarms.scaled(Shape(500, networks=1000, services=5000, replicas=6))
    async with swarms.running(shape) as here:
        await asyncio.gather(*(each.stop(SIGKILL) for each in here.managers))
        started, at = time.monotonic(), time.time()
        await asyncio.gather(*(each.start() for each in here.managers))
        rested_s = min(await here.rest(report.wait_s(_QUIET_S), _TIMEOUT_S) - started, _TIMEOUT_S)
        cpu_s = (await here.leader()).cpu_s()
        down, replaced = await _harmed(here, at)
    what = f"all managers restart, {shape.words()}"
    _report(report, f"{what}: until nothing changes", "s", rested_s, 15.0)
    _report(report, f"{what}: workers marked down", "workers", down, 0)
    _report(report, f"{what}: tasks replaced", "tasks", replaced, 0)
    _report(report, f"{what}: processor time of the leader until then", "s", cpu_s, None)


async def _kill_leader(here: Swarm) -> tuple[float, float]:
    """When: monotonic, and by the clock."""
    leader = await here.leader()
    await leader.stop(SIGKILL)
    return time.monotonic(), time.time()


async def _all_ready(here: Swarm, since: float) -> float:
    """Seconds until each worker has an assignment of the new leader, and counts as ready there."""

    async def ready() -> bool:
        if (all_here := here.all_here()) is None or all_here < since:
            return False
        ask = here.ask(await here.leader())
        nodes = await answered(ask.ListNodes(control.ListNodesRequest(), timeout=10))
        workers = [each.node for each in nodes.nodes if each.node.role == types.ROLE_WORKER]
        return all(each.state == types.NODE_STATE_READY for each in workers)

    return await _until(ready, since, _TIMEOUT_S)


async def _until(holds: Callable[[], Awaitable[bool]], since: float, timeout_s: float) -> float:
    """Seconds; as long as it is waited for, if it does not come to that."""
    try:
        await eventually(holds, timeout_s, _POLL_S)
    except (AssertionError, grpc.aio.AioRpcError, SwarmnetError):
        return timeout_s
    return time.monotonic() - since


async def _harmed(here: Swarm, at: float) -> tuple[int, int]:
    """How many workers were marked down since then, and how many tasks were given up with them."""
    ask = here.ask(await here.leader())
    request = control.EventsRequest(since=stamp(at), types=[types.EVENT_TYPE_NODE])
    down: set[str] = set()
    async for event in ask.Events(request, timeout=60):
        if event.attributes.get("state.new") == "down":
            down.update(each.id for each in event.subjects)
    tasks = await answered(ask.ListTasks(control.ListTasksRequest(), timeout=60))
    return len(down), sum(each.state == types.TASK_STATE_ORPHANED for each in tasks.tasks)


def _report(report: Report, case: str, unit: str, value: float, at_most: float | None) -> None:
    target = None if at_most is None else Target(at_most, of="max")
    report.figure(case, unit, [value], target)
