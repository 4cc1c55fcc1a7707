"""Rows of bench/size for the cost of one more object, and for stalls of the leader's event loop."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import count
from signal import SIGKILL
from typing import Final

from bench.keys.measure import MeteredManager, watch_lag
from bench.report import Report, Target
from bench.size.failures import count_losses
from bench.size.state import Shape
from bench.size.swarm import Swarm, Swarms
from tests.e2e.manager_process import await_rpc

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.garbage_collection import COLLECTION_PERIOD_S
from swarmnet.manager.lag import REMEMBERED_S

USUAL: Final = Shape(100, networks=100, services=500, replicas=6)
LARGE: Final = Shape(100, networks=1000, services=5000, replicas=6)
_ROUNDS: Final = 15
_CHANGES: Final = 10
_MAX_BUSY_MS: Final = 150.0
_UNSCHEDULABLE_TASKS: Final = 1000
_EXCESSIVE_MEMORY_BYTES: Final = 1 << 50
_numbers = count(1)


async def growth(report: Report, swarms: Swarms) -> None:
    """Compare the time to create an object in a usual and a large swarm, alternating between them."""
    few, many = swarms.scaled(USUAL), swarms.scaled(LARGE)
    async with swarms.running(few) as usual, swarms.running(many) as large:
        for what, make in _CREATORS.items():
            figures: dict[str, list[float]] = {"usual": [], "large": []}
            for _ in range(1 if report.smoke else _ROUNDS):
                figures["usual"].append(await _timed_ms(usual, make))
                figures["large"].append(await _timed_ms(large, make))
            report.figure(
                f"one more {what}, in {many.describe()}",
                "ms",
                figures["large"],
                Target(2.0, of="ratio"),
                peer=figures["usual"],
                peer_name=few.describe(),
                in_turns=True,
            )


async def loop_held_up(report: Report, swarms: Swarms) -> None:
    shape = swarms.scaled(LARGE)
    changes, unschedulable = (1, 2) if report.smoke else (_CHANGES, _UNSCHEDULABLE_TASKS)
    prefix = f"the leader's event loop held up by its own work, {shape.describe()}"
    async with swarms.running(shape) as swarm:
        leader = await swarm.leader()
        await asyncio.sleep(report.wait_s(REMEMBERED_S))  # let the lag from populating the swarm expire
        began, term = time.time(), await _term(swarm)
        await _report_lag(report, leader, f"{prefix}: while it changes", _change(swarm, changes))
        spec = _spec(replicas=unschedulable)
        del spec.networks[:]  # the network has too few addresses
        spec.reservations.memory_bytes = _EXCESSIVE_MEMORY_BYTES
        await await_rpc(swarm.stub(leader).CreateService(control.CreateServiceRequest(spec=spec), timeout=60))
        await _report_lag(
            report,
            leader,
            f"{prefix}: the same with {unschedulable} tasks that fit nowhere",
            _change(swarm, changes),
        )
        elections = await _term(swarm) - term
        await leader.stop(SIGKILL)
        leader, term = await swarm.leader(), await _term(swarm)
        past_a_collection = asyncio.sleep(report.wait_s(COLLECTION_PERIOD_S + 1))
        await _report_lag(report, leader, f"{prefix}: while the next one begins", past_a_collection)
        elections += await _term(swarm) - term
        down, _ = await count_losses(swarm, began)
    report.figure(f"{prefix}: elections under a live leader", "elections", [elections], 0)
    report.figure(f"{prefix}: marked down", "workers", [down], 0)


async def _term(swarm: Swarm) -> int:
    stub = swarm.stub(await swarm.leader())
    return (await await_rpc(stub.GetRaftStatus(control.GetRaftStatusRequest(), timeout=60))).term


async def _report_lag(report: Report, leader: MeteredManager, case: str, work: Awaitable[None]) -> None:
    lags: list[tuple[float, float]] = []
    watching = asyncio.create_task(watch_lag(leader, lags))
    await work
    watching.cancel()
    lags.append(await leader.lag_s())
    busy_ms = [1000 * busy for _, busy in lags]
    report.figure(case, "ms", busy_ms, Target(_MAX_BUSY_MS, of="max"))


async def _change(swarm: Swarm, changes: int) -> None:
    for _ in range(changes):
        for make in _CREATORS.values():
            await _timed_ms(swarm, make)


async def _timed_ms(swarm: Swarm, make: Callable[[Swarm], Awaitable[None]]) -> float:
    started = time.perf_counter()
    await make(swarm)
    return 1000 * (time.perf_counter() - started)


def _spec(replicas: int) -> types.ServiceSpec:
    return types.ServiceSpec(name=f"x{next(_numbers)}", image="host", replicas=replicas, networks=["n1"])


async def _create_network(swarm: Swarm) -> None:
    request = control.CreateNetworkRequest(name=f"x{next(_numbers)}", options={"encrypted": ""})
    await await_rpc(swarm.stub(await swarm.leader()).CreateNetwork(request, timeout=60))


async def _create_config(swarm: Swarm) -> None:
    request = control.CreateConfigRequest(name=f"x{next(_numbers)}", data=b"x")
    await await_rpc(swarm.stub(await swarm.leader()).CreateConfig(request, timeout=60))


async def _create_service(swarm: Swarm) -> None:
    """Create a service, and wait until its task is running."""
    stub = swarm.stub(await swarm.leader())
    events = stub.Watch(control.WatchRequest(kinds=[control.OBJECT_KIND_TASK]), timeout=60)
    await events.initial_metadata()
    created = await await_rpc(stub.CreateService(control.CreateServiceRequest(spec=_spec(1)), timeout=60))
    async for event in events:
        if event.task.service_id == created.id and event.task.state == types.TASK_STATE_RUNNING:
            break
    events.cancel()


_CREATORS: Final = {
    "network": _create_network,
    "config": _create_config,
    "service, until its task runs": _create_service,
}
