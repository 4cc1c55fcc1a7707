"""What one more object costs a large swarm, and how long its leader keeps everybody waiting for one thing."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import count
from signal import SIGKILL
from typing import Final

from bench.keys import Measured, watch_lag
from bench.report import Report, Target
from bench.size_state import Shape
from bench.size_swarm import Swarm, Swarms
from tests.e2e.manager_process import answered

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.lag import REMEMBERED_S

USUAL: Final = Shape(100, networks=100, services=500, replicas=6)
LARGE: Final = Shape(100, networks=1000, services=5000, replicas=6)
_ROUNDS: Final = 15
_CHANGES: Final = 10
_HELD_UP_MS: Final = 50.0
_NOWHERE: Final = 1000
_NO_NODE_HAS_BYTES: Final = 1 << 50
_numbers = count(1)


async def growth(report: Report, swarms: Swarms) -> None:
    """By turns, so that whatever else this machine does hits both."""
    few, many = swarms.scaled(USUAL), swarms.scaled(LARGE)
    async with swarms.running(few) as usual, swarms.running(many) as large:
        for what, make in _MORE.items():
            figures: dict[str, list[float]] = {"usual": [], "large": []}
            for _ in range(1 if report.smoke else _ROUNDS):
                figures["usual"].append(await _timed_ms(usual, make))
                figures["large"].append(await _timed_ms(large, make))
            report.figure(
                f"one more {what}, in {many.words()}",
                "ms",
                figures["large"],
                Target(2.0, of="ratio"),
                peer=figures["usual"],
                peer_name=few.words(),
                in_turns=True,
            )


async def loop_held_up(report: Report, swarms: Swarms) -> None:
    shape = swarms.scaled(LARGE)
    changes, nowhere = (1, 2) if report.smoke else (_CHANGES, _NOWHERE)
    told = f"the leader's event loop held up by its own work, {shape.words()}"
    async with swarms.running(shape) as here:
        leader = await here.leader()
        await asyncio.sleep(report.wait_s(REMEMBERED_S))  # what the filling took counts no more
        await _report_lag(report, leader, f"{told}: while it changes", _change(here, changes))
        spec = _spec(replicas=nowhere)
        del spec.networks[:]  # which has fewer addresses
        spec.reservations.memory_bytes = _NO_NODE_HAS_BYTES
        await answered(here.ask(leader).CreateService(control.CreateServiceRequest(spec=spec), timeout=60))
        await _report_lag(
            report, leader, f"{told}: the same with {nowhere} tasks that fit nowhere", _change(here, changes)
        )
        await leader.stop(SIGKILL)
        leader = await here.leader()
        await _report_lag(
            report, leader, f"{told}: while the next one begins", asyncio.sleep(report.wait_s(REMEMBERED_S))
        )


async def _report_lag(report: Report, leader: Measured, case: str, work: Awaitable[None]) -> None:
    lags: list[tuple[float, float]] = []
    watching = asyncio.create_task(watch_lag(leader, lags))
    await work
    watching.cancel()
    lags.append(await leader.lag_s())
    busy_ms = [1000 * busy for _, busy in lags]
    report.figure(case, "ms", busy_ms, Target(_HELD_UP_MS, of="max"))


async def _change(here: Swarm, changes: int) -> None:
    for _ in range(changes):
        for make in _MORE.values():
            await _timed_ms(here, make)


async def _timed_ms(here: Swarm, make: Callable[[Swarm], Awaitable[None]]) -> float:
    started = time.perf_counter()
    await make(here)
    return 1000 * (time.perf_counter() - started)


def _spec(replicas: int) -> types.ServiceSpec:
    return types.ServiceSpec(name=f"x{next(_numbers)}", image="host", replicas=replicas, networks=["n1"])


async def _one_network(here: Swarm) -> None:
    request = control.CreateNetworkRequest(name=f"x{next(_numbers)}", options={"encrypted": ""})
    await answered(here.ask(await here.leader()).CreateNetwork(request, timeout=60))


async def _one_config(here: Swarm) -> None:
    request = control.CreateConfigRequest(name=f"x{next(_numbers)}", data=b"x")
    await answered(here.ask(await here.leader()).CreateConfig(request, timeout=60))


async def _one_service(here: Swarm) -> None:
    """Until its task runs."""
    ask = here.ask(await here.leader())
    events = ask.Watch(control.WatchRequest(kinds=[control.OBJECT_KIND_TASK]), timeout=60)
    await events.initial_metadata()
    made = await answered(ask.CreateService(control.CreateServiceRequest(spec=_spec(1)), timeout=60))
    async for event in events:
        if event.task.service_id == made.id and event.task.state == types.TASK_STATE_RUNNING:
            break
    events.cancel()


_MORE: Final = {"network": _one_network, "config": _one_config, "service, until its task runs": _one_service}
