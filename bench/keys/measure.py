"""Benchmark of key distribution: rotating many scopes on many workers, and sending one key to very many.

    python -m bench.keys [--scopes 1000] [--workers 200] [--holders 10] [--streams 1000] [--rounds 5]

One real manager keeps its Raft log on this disk. The workers are simulated in another process
(workers.py): they use real mutual-TLS streams and acknowledge keys, but program no kernel. Each
network's key goes to `--holders` workers. Other load on the machine affects every figure except the time for
which the manager's own work blocked its event loop.
"""

import asyncio
import json
import os
import re
import signal
import sys
import tempfile
import time
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError

import grpc.aio
from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.manager_process import Manager, await_rpc, eventually
from tests.support.ports import free_port

from swarmnet.api.v1 import control_pb2, control_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.rotation import RETIRE, STABLE
from swarmnet.manager.lag import REMEMBERED_S

ROOT: Final = Path(__file__).parents[2]
NETWORKS_PER_SERVICE: Final = 50
_TIMEOUT_S: Final = 600.0
_POLL_S: Final = 0.1


@dataclass
class MeteredManager(Manager):
    """A manager that serves metrics and logs only warnings."""

    metrics_port: int = field(default_factory=free_port)

    def arguments(self) -> list[str]:
        kept = [each for each in super().arguments() if not each.startswith(("--metrics", "--log-level"))]
        return [*kept, f"--metrics-addr=127.0.0.1:{self.metrics_port}", "--log-level=warning"]

    async def lag_s(self) -> tuple[float, float]:
        """Return the longest event loop delay and the longest busy period of the last ten seconds."""
        text = await asyncio.to_thread(self.metrics)
        values = [
            re.search(rf"^swarmnet_event_loop_{name}_max_seconds (\S+)$", text, re.MULTILINE)
            for name in ("lag", "busy")
        ]
        assert all(values), text
        late, busy = (float(each[1]) for each in values if each is not None)
        return late, busy

    def cpu_s(self) -> float:
        """Return the manager's CPU time, which does not depend on other load on the machine."""
        assert self.process is not None
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def metrics(self) -> str:
        """Return the metrics page, retrying while the manager is too busy to serve it."""
        while True:
            with suppress(HTTPError):
                return self._metrics()
            time.sleep(_POLL_S)

    def _metrics(self) -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics", timeout=30) as answer:
            return str(answer.read().decode())


class Fleet:
    """The process of the simulated workers, and the status that it last reported."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.status: dict[str, float] = {}
        self.ended = False
        self._changed = asyncio.Condition()

    async def listen(self) -> None:
        assert self.process.stdout is not None
        async for raw in self.process.stdout:
            update = json.loads(raw)
            async with self._changed:
                self.status.update(update)
                self._changed.notify_all()
        async with self._changed:
            self.ended = True
            self._changed.notify_all()

    async def until(self, condition: Callable[[dict[str, float]], bool]) -> None:
        async with asyncio.timeout(_TIMEOUT_S), self._changed:
            await self._changed.wait_for(lambda: self.ended or condition(self.status))
        assert not self.ended, "the workers' process ended"


@asynccontextmanager
async def cluster(folder: Path, workers: int) -> AsyncIterator[tuple[MeteredManager, Fleet]]:
    """Yield a manager and its fleet once all workers are connected."""
    manager = MeteredManager(folder / "m1")
    manager.folder.mkdir()
    await manager.start()
    try:
        await manager.init()
        token = folder / "token"
        token.write_text((await manager.tokens()).worker)
        root = manager.folder / "state/certificates/root.pem"
        arguments = (manager.bootstrap, manager.address, token, root, workers)
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bench.keys.workers",
            *map(str, arguments),
            stdout=asyncio.subprocess.PIPE,
            cwd=ROOT,
        )
        fleet = Fleet(process)
        listening = asyncio.create_task(fleet.listen())
        try:
            await fleet.until(lambda status: "ready" in status)
            yield manager, fleet
        finally:
            process.kill()
            await process.wait()
            listening.cancel()
    finally:
        await manager.stop(signal.SIGKILL)


async def populate(manager: MeteredManager, fleet: Fleet, plan: Plan) -> None:
    """Create the networks, and services that place tasks on them. Wait until all keys are distributed."""
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        control = control_pb2_grpc.ControlStub(channel)
        for number in range(plan.scopes):
            await await_rpc(
                control.CreateNetwork(
                    control_pb2.CreateNetworkRequest(name=f"n{number}", options={"encrypted": ""}), timeout=30
                )
            )
        for first in range(0, plan.scopes, NETWORKS_PER_SERVICE):
            names = [f"n{n}" for n in range(first, min(first + NETWORKS_PER_SERVICE, plan.scopes))]
            spec = types.ServiceSpec(name=f"s{first}", image="host", replicas=plan.holders, networks=names)
            await await_rpc(control.CreateService(control_pb2.CreateServiceRequest(spec=spec), timeout=30))
    await fleet.until(lambda status: status.get("keys") == plan.scopes * plan.holders + plan.workers)


@dataclass(frozen=True, slots=True)
class Plan:
    scopes: int
    workers: int
    holders: int
    streams: int
    rounds: int


@dataclass
class Samples:
    rotations_s: list[float] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)
    late_ms: list[float] = field(default_factory=list)
    busy_ms: list[float] = field(default_factory=list)
    fanouts_s: list[float] = field(default_factory=list)
    fanouts_cpu_s: list[float] = field(default_factory=list)


async def rotate_all(manager: MeteredManager) -> float:
    """Rotate all keys, and return the seconds until every holder has acknowledged every new epoch."""
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        control = control_pb2_grpc.ControlStub(channel)
        events = control.Watch(control_pb2.WatchRequest(kinds=[control_pb2.OBJECT_KIND_KEY_SCOPE]))
        await events.initial_metadata()
        started = time.monotonic()
        response = await await_rpc(control.RotateKeys(control_pb2.RotateKeysRequest(), timeout=60))
        waiting = set(response.scopes)
        async for event in events:
            if event.key_scope.phase == RETIRE:
                waiting.discard(event.key_scope.meta.id)
            if not waiting:
                return time.monotonic() - started
    raise AssertionError("the watch ended")


async def wait_until_stable(manager: MeteredManager) -> None:
    """Wait until no rotation is in progress."""

    async def all_stable() -> bool:
        async with grpc.aio.insecure_channel(manager.socket) as channel:
            keys = await control_pb2_grpc.ControlStub(channel).ListKeys(
                control_pb2.ListKeysRequest(), timeout=60
            )
        return all(each.scope.phase == STABLE for each in keys.keys)

    await eventually(all_stable, _TIMEOUT_S, 1.0)


async def measure_rotations(report: Report, manager: MeteredManager, plan: Plan, samples: Samples) -> None:
    for _ in range(plan.rounds):
        await wait_until_stable(manager)
        await asyncio.sleep(report.wait_s(REMEMBERED_S + 0.5))
        lags: list[tuple[float, float]] = []
        watching = asyncio.create_task(watch_lag(manager, lags))
        cpu_s = manager.cpu_s()
        samples.rotations_s.append(await rotate_all(manager))
        samples.cpu_s.append(manager.cpu_s() - cpu_s)
        watching.cancel()
        lags.append(await manager.lag_s())
        samples.late_ms.append(1000 * max(late for late, _ in lags))
        samples.busy_ms.append(1000 * max(busy for _, busy in lags))


async def watch_lag(manager: MeteredManager, lags: list[tuple[float, float]]) -> None:
    while True:
        await asyncio.sleep(REMEMBERED_S / 2)
        lags.append(await manager.lag_s())


async def measure_fanout(manager: MeteredManager, fleet: Fleet, plan: Plan, samples: Samples) -> None:
    """Measure the time from requesting a new gossip key until the last worker has it."""
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        control = control_pb2_grpc.ControlStub(channel)
        for _ in range(plan.rounds):
            await wait_until_stable(manager)
            before = fleet.status["gossip"]
            cpu_s, started = manager.cpu_s(), time.monotonic()
            await await_rpc(control.RotateKeys(control_pb2.RotateKeysRequest(ref="gossip"), timeout=60))
            await fleet.until(lambda status, before=before: status["gossip"] > before)  # type: ignore[misc]
            samples.fanouts_cpu_s.append(manager.cpu_s() - cpu_s)
            samples.fanouts_s.append(fleet.status["at"] - started)


async def measure(report: Report, plan: Plan, only: str) -> None:
    (ROOT / "out").mkdir(exist_ok=True)
    figures = Samples()
    with tempfile.TemporaryDirectory(dir=ROOT / "out", prefix="bench-keys-") as folder:
        if only in ("", "rotation"):
            (Path(folder) / "rotation").mkdir()
            async with cluster(Path(folder) / "rotation", plan.workers) as (manager, fleet):
                await populate(manager, fleet, plan)
                await measure_rotations(report, manager, plan, figures)
            report_rotations(report, plan, figures)
        if only in ("", "fanout"):
            (Path(folder) / "fanout").mkdir()
            async with cluster(Path(folder) / "fanout", plan.streams) as (manager, fleet):
                await measure_fanout(manager, fleet, plan, figures)
            report_fanouts(report, plan, figures)


def report_rotations(report: Report, plan: Plan, samples: Samples) -> None:
    what = f"{plan.scopes} scopes of {plan.holders} holders and gossip on {plan.workers} workers"
    rows: list[tuple[str, str, list[float], Any]] = [
        (f"{what} rotated, until all acknowledged", "s", samples.rotations_s, Target(20.0, of="max")),
        ("processor time of the leader for that", "s", samples.cpu_s, None),
        ("leader's event loop late, longest meanwhile", "ms", samples.late_ms, Target(50.0, of="max")),
        ("of that by its own work", "ms", samples.busy_ms, Target(50.0, of="max")),
    ]
    for case, unit, values, target in rows:
        report.figure(case, unit, values, target)


def report_fanouts(report: Report, plan: Plan, samples: Samples) -> None:
    what = f"a new key on {plan.streams} streams"
    report.figure(what, "s", samples.fanouts_s, Target(2.0, of="max"))
    report.figure(f"processor time of the leader for {what}", "s", samples.fanouts_cpu_s, None)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--scopes", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=200)
    parser.add_argument("--holders", type=int, default=10)
    parser.add_argument("--streams", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=("rotation", "fanout"), default="")
    options = parse(parser, scopes=2, workers=3, holders=2, streams=3, rounds=1)
    plan = Plan(options.scopes, options.workers, options.holders, options.streams, options.rounds)
    with reporting("keys", smoke=options.smoke) as report:
        asyncio.run(measure(report, plan, options.only))
