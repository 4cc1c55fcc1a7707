"""Benchmark of one manager with thousands of tasks on hundreds of workers, and of draining a node.

    python -m bench.scale [--services 100] [--replicas 100] [--workers 500] [--drains 5]
                          [--parallelism 500] [--only many|one]

One real manager keeps its Raft log on this disk. The workers are simulated in another process
(keys/workers.py): they use real mutual-TLS streams and report each task as running immediately. Each service
has its own network.

A second swarm has as many tasks in one service, on an encrypted network. One node is drained, and then the
CLI updates the whole service. The run fails if a worker is marked down meanwhile.
"""

import asyncio
import os
import re
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc.aio
from bench.keys.measure import ROOT, MeteredManager, cluster, watch_lag
from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.manager_process import await_rpc

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import MAX_ANSWER_BYTES

_OPTIONS: Final = (("grpc.max_receive_message_length", MAX_ANSWER_BYTES),)
_CONCURRENCY: Final = 20
_POLL_S: Final = 0.25
_TIMEOUT_S: Final = 600.0
_UPDATE_TIMEOUT_S: Final = 1800.0
_LARGE: Final = "large"


@dataclass(frozen=True, slots=True)
class Plan:
    services: int
    replicas: int
    workers: int
    drains: int
    parallelism: int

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

    async def create_large(self, replicas: int) -> None:
        network = control_pb2.CreateNetworkRequest(
            name=_LARGE, subnets=["10.64.0.0/16"], options={"encrypted": ""}
        )
        await await_rpc(self._control.CreateNetwork(network, timeout=60))
        spec = types.ServiceSpec(
            name=_LARGE, image="host", command=["x"], replicas=replicas, networks=[_LARGE]
        )
        await await_rpc(self._control.CreateService(control_pb2.CreateServiceRequest(spec=spec), timeout=60))

    async def collect_down(self, hostnames: set[str]) -> None:
        """Add each worker that stops being ready to `hostnames`, until cancelled."""
        request = control_pb2.WatchRequest(kinds=[control_pb2.OBJECT_KIND_NODE])
        async for event in self._control.Watch(request):
            if event.node.state != types.NODE_STATE_READY:
                hostnames.add(event.node.hostname)
        raise AssertionError("the watch of the nodes ended")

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


async def measure_one_service(report: Report, plan: Plan) -> None:
    lags: list[tuple[float, float]] = []
    down: set[str] = set()
    with tempfile.TemporaryDirectory(dir=ROOT / "out", prefix="bench-scale-") as folder:
        async with (
            cluster(Path(folder), plan.workers) as (manager, _),
            grpc.aio.insecure_channel(manager.socket, _OPTIONS) as channel,
            asyncio.TaskGroup() as group,
        ):
            operator = Operator(channel)
            watches = [
                group.create_task(each) for each in (operator.collect_down(down), watch_lag(manager, lags))
            ]
            started = time.monotonic()
            await operator.create_large(plan.tasks)
            await operator.until_running(plan.tasks)
            what = f"one service of {plan.tasks} tasks on {plan.workers} workers"
            report.figure(f"{what}, from create to all running", "s", [time.monotonic() - started])
            count, took = await operator.drain()
            report.figure("one service: drain, one task at a time", "s", [took], extra={"tasks": count})
            await measure_update(report, manager, plan)
            lags.append(await manager.lag_s())
            report.figure("one service: manager's peak memory", "MiB", [memory_mib(manager)])
            for each in watches:
                each.cancel()
    report.figure("one service: leader's event loop blocked", "ms", [1000 * busy for _, busy in lags])
    report.figure("one service: workers marked down", "workers", [len(down)], Target(0, of="max"))


async def measure_update(report: Report, manager: MeteredManager, plan: Plan) -> None:
    """Replace every task of the large service through the CLI, which follows the progress to its end."""
    started, manager_s, client_s = time.monotonic(), manager.cpu_s(), _children_cpu_s()
    client = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("swarmnet"),
        f"--host=unix://{manager.folder}/run/manager.sock",
        *("service", "update", "--force", f"--update-parallelism={plan.parallelism}", _LARGE),
        stdout=asyncio.subprocess.DEVNULL,
    )
    try:
        if status := await asyncio.wait_for(client.wait(), _UPDATE_TIMEOUT_S):
            report.fail(f"`service update` exited with status {status}")
    finally:
        if client.returncode is None:
            client.kill()
    report.figure(
        f"one service: update, {plan.parallelism} tasks at a time", "s", [time.monotonic() - started]
    )
    for who, cpu_s in (("manager", manager.cpu_s() - manager_s), ("CLI", _children_cpu_s() - client_s)):
        report.figure(f"one service: {who}'s CPU per updated task", "ms", [1000 * cpu_s / plan.tasks])


def _children_cpu_s() -> float:
    """Return the CPU time of the child processes that have ended."""
    times = os.times()
    return times.children_user + times.children_system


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
    parser.add_argument("--parallelism", type=int, default=500, help="of the single service's update")
    parser.add_argument("--only", choices=("many", "one"), help="run only with many services, or with one")
    options = parse(parser, services=2, replicas=2, workers=3, drains=1)
    plan = Plan(options.services, options.replicas, options.workers, options.drains, options.parallelism)
    (ROOT / "out").mkdir(exist_ok=True)
    with reporting("scale", smoke=options.smoke) as report:
        if options.only != "one":
            asyncio.run(measure(report, plan))
        if options.only != "many":
            asyncio.run(measure_one_service(report, plan))


if __name__ == "__main__":
    main()
