"""Benchmark of one manager with thousands of tasks on hundreds of workers, and of draining a node.

    python -m bench.scale [--services 100] [--replicas 100] [--workers 500] [--drains 5]

One real manager keeps its Raft log on this disk. The workers are simulated in another process
(keys_workers.py): they use real mutual-TLS streams and report each task as running immediately. Each service
has its own network.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc.aio
from bench.keys import ROOT, MeteredManager, cluster, watch_lag
from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.manager_process import await_rpc

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import MAX_ANSWER_BYTES

_OPTIONS: Final = (("grpc.max_receive_message_length", MAX_ANSWER_BYTES),)
_CONCURRENCY: Final = 20
_POLL_S: Final = 0.25
_TIMEOUT_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class Plan:
    services: int
    replicas: int
    workers: int
    drains: int

    @property
    def tasks(self) -> int:
        return self.services * self.replicas


class Operator:
    """A control API client that creates services and waits for their tasks."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._control = control_pb2_grpc.ControlStub(channel)

    async def create(self, plan: Plan) -> None:
        gate = asyncio.Semaphore(_CONCURRENCY)

        async def create_one(number: int) -> None:
            name = f"s{number}"
            spec = types.ServiceSpec(
                name=name, image="host", command=["x"], replicas=plan.replicas, networks=[name]
            )
            async with gate:
                await await_rpc(
                    self._control.CreateNetwork(control_pb2.CreateNetworkRequest(name=name), timeout=60)
                )
                await await_rpc(
                    self._control.CreateService(control_pb2.CreateServiceRequest(spec=spec), timeout=60)
                )

        await asyncio.gather(*(create_one(number) for number in range(plan.services)))

    async def running(self) -> int:
        answer = await await_rpc(self._control.ListServices(control_pb2.ListRequest(), timeout=60))
        return sum(each.running for each in answer.services)

    async def until_running(self, tasks: int) -> None:
        async with asyncio.timeout(_TIMEOUT_S):
            while await self.running() != tasks:  # noqa: ASYNC110 - polls as an operator would
                await asyncio.sleep(_POLL_S)

    async def drain(self) -> tuple[int, float]:
        """Drain the busiest node. Return its task count and the seconds until their replacements run."""
        listed = await await_rpc(self._control.ListTasks(control_pb2.ListTasksRequest(), timeout=60))
        per_node = Counter(each.node_id for each in listed.tasks if each.state == types.TASK_STATE_RUNNING)
        node, count = per_node.most_common(1)[0]
        known = {each.meta.id for each in listed.tasks}
        request = control_pb2.WatchRequest(kinds=[control_pb2.OBJECT_KIND_TASK])
        events = self._control.Watch(request)
        await events.initial_metadata()
        started = time.monotonic()
        update = control_pb2.UpdateNodeRequest(ref=node, availability=types.AVAILABILITY_DRAIN)
        await await_rpc(self._control.UpdateNode(update, timeout=60))
        replacements: set[str] = set()
        async with asyncio.timeout(_TIMEOUT_S):
            async for event in events:
                task = event.task
                if task.meta.id not in known and task.state == types.TASK_STATE_RUNNING:
                    replacements.add(task.meta.id)
                if len(replacements) == count:
                    break
        events.cancel()
        return count, time.monotonic() - started


async def measure(report: Report, plan: Plan) -> None:
    (ROOT / "out").mkdir(exist_ok=True)
    what = f"{plan.tasks} tasks of {plan.services} services on {plan.workers} workers"
    lags: list[tuple[float, float]] = []
    with tempfile.TemporaryDirectory(dir=ROOT / "out", prefix="bench-scale-") as folder:
        async with cluster(Path(folder), plan.workers) as (manager, _):
            async with grpc.aio.insecure_channel(manager.socket, _OPTIONS) as channel:
                operator = Operator(channel)
                watching = asyncio.create_task(watch_lag(manager, lags))
                started = time.monotonic()
                await operator.create(plan)
                await operator.until_running(plan.tasks)
                report.figure(
                    f"{what}, from create to all running",
                    "s",
                    [time.monotonic() - started],
                    Target(60.0, of="max"),
                )
                drained = [await operator.drain() for _ in range(plan.drains)]
                watching.cancel()
                lags.append(await manager.lag_s())
            report.figure(
                "a drained node's tasks elsewhere", "s", [took for _, took in drained], Target(2.0, of="max")
            )
            report.figure("tasks of such a node", "tasks", [count for count, _ in drained])
            report.figure(
                "memory of the manager, at its highest", "MiB", [memory_mib(manager)], Target(500.0, of="max")
            )
            report.figure(
                "a command until it is committed, 99 of 100", "ms", [1000 * await commit_p99(manager)]
            )
    report.figure("leader's event loop late, longest meanwhile", "ms", [1000 * late for late, _ in lags])
    report.figure("of that by its own work", "ms", [1000 * busy for _, busy in lags])


def memory_mib(manager: MeteredManager) -> float:
    assert manager.process is not None
    status = Path(f"/proc/{manager.process.pid}/status").read_text()
    peak = re.search(r"VmHWM:\s+(\d+) kB", status)
    assert peak, status
    return int(peak[1]) / 1024


async def commit_p99(manager: MeteredManager) -> float:
    """Return an upper bound in seconds for the 99th percentile commit latency, from the metrics."""
    text = await asyncio.to_thread(manager.metrics)
    buckets = re.findall(
        r'^swarmnet_raft_commit_duration_seconds_bucket\{le="([^"]+)"\} (\S+)$', text, re.MULTILINE
    )
    assert buckets, text
    total = float(buckets[-1][1])
    return next(float(bound) for bound, count in buckets if float(count) >= 0.99 * total)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--services", type=int, default=100)
    parser.add_argument("--replicas", type=int, default=100)
    parser.add_argument("--workers", type=int, default=500)
    parser.add_argument("--drains", type=int, default=5)
    options = parse(parser, services=2, replicas=2, workers=3, drains=1)
    plan = Plan(options.services, options.replicas, options.workers, options.drains)
    with reporting("scale", smoke=options.smoke) as report:
        asyncio.run(measure(report, plan))


if __name__ == "__main__":
    main()
