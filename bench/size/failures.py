"""Rows of bench/size for manager and worker failures, and their effect on healthy workers."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from signal import SIGKILL
from typing import Final

import grpc.aio
from bench.report import Report, Target
from bench.size.state import Shape
from bench.size.swarm import Swarm, Swarms
from tests.e2e.manager_process import await_rpc, eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.limits import HEARTBEAT_PERIOD_S, HEARTBEATS_MISSED_DOWN
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.dispatcher.liveness import FIND_LEADER_S

SILENCE_S: Final = HEARTBEAT_PERIOD_S * HEARTBEATS_MISSED_DOWN
_READY_S: Final = {200: 3.0, 400: 5.0, 1000: 12.0}
"""The target time until all workers are ready again, by number of workers."""
MARKED_DOWN_S: Final = SILENCE_S + FIND_LEADER_S
"""The time from an election until the new leader marks silent workers down."""
_WATCHED_S: Final = MARKED_DOWN_S + 5.0
"""The observation time after an election, long enough for any worker to be marked down."""
_TIMEOUT_S: Final = 120.0
_QUIET_S: Final = 10.0
_POLL_S: Final = 0.1


async def leader_dies(report: Report, swarms: Swarms) -> None:
    sizes = list(_READY_S.items())
    for workers, target_s in sizes[:1] if report.smoke else sizes:
        shape = swarms.scaled(Shape(workers, services=workers // 10, replicas=20))
        async with swarms.running(shape) as swarm:
            died, at = await _kill_leader(swarm)
            leader = await swarm.leader()
            elected, cpu_s = time.monotonic(), leader.cpu_s()
            ready_s = await _all_ready(swarm, died)
            cpu_s = leader.cpu_s() - cpu_s
            await asyncio.sleep(max(0.0, elected + report.wait_s(_WATCHED_S) - time.monotonic()))
            down, replaced = await count_losses(swarm, at)
        what = f"the leader of {shape.workers} workers dies"
        if ready_s >= _TIMEOUT_S:
            report.fail(f"{what}: the workers did not become ready again")
        _report(report, f"{what}: marked down", "workers", down, 0)
        _report(report, f"{what}: tasks replaced", "tasks", replaced, 0)
        _report(report, f"{what}: until all are ready", "s", ready_s, target_s)
        _report(report, f"{what}: processor time of the next one until then", "s", cpu_s, None)


async def leader_and_workers_die(report: Report, swarms: Swarms) -> None:
    shape = swarms.scaled(Shape(240, services=24, replicas=20, images=60))
    async with swarms.running(shape) as swarm:
        for fleet in swarm.fleets:
            await fleet.kill()
        await _kill_leader(swarm)
        await swarm.leader()
        elected = time.monotonic()

        async def no_task_runs() -> bool:
            stub = swarm.stub(await swarm.leader())
            listed = await await_rpc(stub.ListServices(control.ListRequest(), timeout=10))
            return not any(each.running for each in listed.services)

        took_s = await _until(no_task_runs, elected, report.wait_s(_TIMEOUT_S))
    what = f"the leader and {shape.workers} workers with {shape.images} images die"
    _report(report, f"{what}: tasks given up after the deadline", "s", max(took_s - MARKED_DOWN_S, 0.0), 5.0)


async def managers_restart(report: Report, swarms: Swarms) -> None:
    shape = swarms.scaled(Shape(500, networks=1000, services=5000, replicas=6))
    async with swarms.running(shape) as swarm:
        await asyncio.gather(*(each.stop(SIGKILL) for each in swarm.managers))
        started, at = time.monotonic(), time.time()
        await asyncio.gather(*(each.start() for each in swarm.managers))
        settled_s = min(
            await swarm.wait_until_quiet(report.wait_s(_QUIET_S), _TIMEOUT_S) - started, _TIMEOUT_S
        )
        cpu_s = (await swarm.leader()).cpu_s()
        down, replaced = await count_losses(swarm, at)
    what = f"all managers restart, {shape.describe()}"
    _report(report, f"{what}: until nothing changes", "s", settled_s, 15.0)
    _report(report, f"{what}: workers marked down", "workers", down, 0)
    _report(report, f"{what}: tasks replaced", "tasks", replaced, 0)
    _report(report, f"{what}: processor time of the leader until then", "s", cpu_s, None)


async def _kill_leader(swarm: Swarm) -> tuple[float, float]:
    """Kill the leader, and return the monotonic and the wall-clock time."""
    leader = await swarm.leader()
    await leader.stop(SIGKILL)
    return time.monotonic(), time.time()


async def _all_ready(swarm: Swarm, since: float) -> float:
    """Return the seconds until every worker is ready and has an assignment from the new leader."""

    async def ready() -> bool:
        if (all_connected_since := swarm.all_connected_since()) is None or all_connected_since < since:
            return False
        stub = swarm.stub(await swarm.leader())
        nodes = await await_rpc(stub.ListNodes(control.ListNodesRequest(), timeout=10))
        workers = [each.node for each in nodes.nodes if each.node.role == types.ROLE_WORKER]
        return all(each.state == types.NODE_STATE_READY for each in workers)

    return await _until(ready, since, _TIMEOUT_S)


async def _until(condition: Callable[[], Awaitable[bool]], since: float, timeout_s: float) -> float:
    """Wait for the condition, and return the seconds since `since`, or `timeout_s` on a timeout."""
    try:
        await eventually(condition, timeout_s, _POLL_S)
    except AssertionError, grpc.aio.AioRpcError, SwarmnetError:
        return timeout_s
    return time.monotonic() - since


async def count_losses(swarm: Swarm, at: float) -> tuple[int, int]:
    """Return the number of workers marked down since `at`, and the number of orphaned tasks."""
    stub = swarm.stub(await swarm.leader())
    request = control.EventsRequest(since=stamp(at), types=[types.EVENT_TYPE_NODE])
    down: set[str] = set()
    async for event in stub.Events(request, timeout=60):
        if event.attributes.get("state.new") == "down":
            down.update(each.id for each in event.subjects)
    nodes = await await_rpc(stub.ListNodes(control.ListNodesRequest(), timeout=60))
    down -= {each.node.meta.id for each in nodes.nodes if each.node.role == types.ROLE_MANAGER}
    tasks = await await_rpc(stub.ListTasks(control.ListTasksRequest(), timeout=60))
    return len(down), sum(each.state == types.TASK_STATE_ORPHANED for each in tasks.tasks)


def _report(report: Report, case: str, unit: str, value: float, at_most: float | None) -> None:
    target = None if at_most is None else Target(at_most, of="max")
    report.figure(case, unit, [value], target)
