"""Benchmark of three managers against three etcd members: writes, linearizable reads, failover and idle CPU.

    python -m bench.raft [--quick] [--rounds 5] [--seconds 3] [--kills 100]
                         [--only idle|writes|reads|failover]

Both clusters run on loopback with mutual TLS, on the same disk, and sync before they acknowledge. One client
process generates the same load for both (load.py). swarmnet is measured through `swarmnet.client`, which
sends all calls over one stream, and also with one RPC per call ("unary"). The clusters alternate, so that
other load on the machine affects both.
"""

import asyncio
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, TypeAlias

from bench.raft.etcd import Etcd
from bench.raft.load import MEMBERS, Client, Cluster, Load, failover, idle_cpu, load
from bench.raft.swarmnet import Swarmnet
from bench.report import Report, Target, new_parser, parse, reporting

ROOT: Final = Path(__file__).parents[2]
TASKS: Final = (1, 16, 64, 256)
SETTLE_S: Final = 5.0
TARGET: Final = {
    "1 writer, p50": Target(1.2, of="ratio"),
    **{f"{tasks} writers, rate": Target(1.0, of="ratio", at_least=True) for tasks in TASKS[1:]},
    "idle, alone, CPU": Target(5.0),
    "idle, leader of three, CPU": Target(10.0),
    "idle, follower, CPU": Target(10.0),
    "leader killed until the next write, p50": Target(0.7),
    "leader killed until the next write, longest": Target(1.5, of="max"),
}

Clusters: TypeAlias = tuple[Swarmnet, Cluster]
Figures: TypeAlias = dict[tuple[str, str], tuple[list[float], list[float]]]
"""(case, unit) -> the values of swarmnet, those of etcd."""


@dataclass(frozen=True, slots=True)
class Plan:
    rounds: int
    seconds: float
    kills: int
    tasks: tuple[int, ...] = TASKS
    warm_up_s: float = 0.5

    def __post_init__(self) -> None:
        if min(self.rounds, self.seconds, self.kills) <= 0:
            raise ValueError("a plan needs rounds, seconds and kills")


async def compare_load(clusters: Clusters, what: str, plan: Plan) -> Figures:
    """Measure both clusters under load. `what` is "writer" or "reader". Unary calls are separate cases."""
    ours, peer = clusters
    leader = await ours.leader()
    piped, unary = ours.client(leader), ours.unary_client(leader)
    other = peer.client(await peer.leader())
    figures: Figures = defaultdict(lambda: ([], []))
    for _ in range(plan.rounds):
        for tasks in plan.tasks:
            case = f"{tasks} {what}{'s' * (tasks > 1)}"
            loads = [
                await load(_call(each, what), tasks, plan.seconds, plan.warm_up_s)
                for each in (piped, other, unary)
            ]
            _record(figures, case, loads[0], loads[1])
            _record(figures, f"{case}, unary", loads[2], loads[1])
    for client in (piped, unary, other):
        await client.close()
    return figures


def _call(client: Client, what: str) -> Callable[[int, str], Awaitable[object]]:
    return client.write if what == "writer" else lambda key, _: client.read(key)


def _record(figures: Figures, case: str, *sides: Load) -> None:
    for side, measured in enumerate(sides):
        figures[f"{case}, rate", "calls/s"][side].append(measured.per_s)
        figures[f"{case}, p50", "ms"][side].append(measured.p50_ms)
        figures[f"{case}, p99", "ms"][side].append(measured.p99_ms)


async def compare_failover(clusters: Clusters, plan: Plan) -> Figures:
    """Measure failover times. etcd, which takes longer, is killed once for every five swarmnet kills."""
    taken: tuple[list[float], list[float]] = ([], [])
    for number in range(plan.kills):
        taken[0].append(await failover(clusters[0]))
        if number % 5 == 0:
            taken[1].append(await failover(clusters[1]))
    case = "leader killed until the next write"
    return {(f"{case}, p50", "s"): taken, (f"{case}, longest", "s"): taken}


async def compare_idle(clusters: Clusters, folder: Path, plan: Plan, settle_s: float) -> Figures:
    """Measure the CPU time of idle members, and of a single member of each kind, all at the same time."""
    singles: Clusters = (
        Swarmnet(folder / "one-swarmnet", 1, members=1),
        Etcd(folder / "one-etcd", 1, members=1),
    )
    watched: dict[int, tuple[str, int]] = {}
    figures: Figures = defaultdict(lambda: ([], []))
    try:
        for side in (0, 1):
            await singles[side].start()
            watched[singles[side].pid(0)] = "alone", side
            leader = await clusters[side].leader()
            for member in range(MEMBERS):
                watched[clusters[side].pid(member)] = (
                    "leader of three" if member == leader else "follower",
                    side,
                )
        await asyncio.sleep(settle_s)
        for _ in range(plan.rounds):
            for pid, used in (await idle_cpu(watched, plan.seconds)).items():
                role, side = watched[pid]
                figures[f"idle, {role}, CPU", "ms/s"][side].append(used)
    finally:
        for single in singles:
            await single.stop()
    return figures


def report_figures(report: Report, figures: Figures, peer_name: str) -> None:
    for (case, unit), (ours, peers) in figures.items():
        report.figure(case, unit, ours, TARGET.get(case), peer=peers, peer_name=peer_name)


async def measure(report: Report, plan: Plan, only: str) -> None:
    """Run the selected cases. SIGTERM cancels the run and stops the servers."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    keys = max(plan.tasks)
    (ROOT / "out").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "out", prefix="bench-raft-") as folder:
        clusters: Clusters = Swarmnet(Path(folder) / "swarmnet", keys), Etcd(Path(folder) / "etcd", keys)
        try:
            for cluster in clusters:
                await cluster.start()
            if only in ("", "idle"):
                idle = await compare_idle(clusters, Path(folder), plan, report.wait_s(SETTLE_S))
                report_figures(report, idle, clusters[1].name)
            if only in ("", "writes"):
                report_figures(report, await compare_load(clusters, "writer", plan), clusters[1].name)
            if only in ("", "reads"):
                report_figures(report, await compare_load(clusters, "reader", plan), clusters[1].name)
            if only in ("", "failover"):
                report_figures(report, await compare_failover(clusters, plan), clusters[1].name)
        finally:
            for cluster in clusters:
                await cluster.stop()


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="run one short round and five kills")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--only", choices=("idle", "writes", "reads", "failover"), default="")
    options = parse(parser, rounds=1, seconds=0.05, kills=1)
    plan = Plan(1, 1.5, 5) if options.quick else Plan(options.rounds, options.seconds, options.kills)
    if options.smoke:
        plan = replace(plan, tasks=(2,), warm_up_s=0.0)
    try:
        with reporting("raft", smoke=options.smoke) as report:
            asyncio.run(measure(report, plan, options.only))
    except asyncio.CancelledError:
        sys.exit("stopped")


if __name__ == "__main__":
    main()
