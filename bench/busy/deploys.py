"""What updates and restarts cost a worker, and a task's lookups, on a busy host and on an idle one."""

import shlex
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import mean
from typing import Final

from bench.busy import lookup_app
from bench.busy.neighbours import OUTSIDE
from bench.busy.scene import Plan, Scene, script, staged
from bench.idle_worker.processes import cpu_s
from bench.report import Target
from tests.faults.hitless.swarm import eventually

from swarmnet.cli.lab.daemons import Daemon
from swarmnet.worker.network.reconciler import REPAIR_PERIOD_S

ROWS: Final = ("update", "restart", "lookup")
_CPU_RATIO: Final = Target(1.5, of="ratio")
_LOOKUP_RATIO: Final = Target(2, of="ratio")
_UPDATES, _REPLICAS = 4, 2
_NAME: Final = "bucket.example"


@dataclass(slots=True)
class Costs:
    """The measurements in one state of the host."""

    update_ms: list[float] = field(default_factory=list)
    restart_ms: list[float] = field(default_factory=list)
    lookup_ms: list[float] = field(default_factory=list)
    """For each phase, the mean of its updates' longest lookups."""
    longest_lookup_ms: float = 0
    entries: list[int] = field(default_factory=list)


class Lookups:
    """A task with an egress rule, whose every lookup makes the worker admit a new address."""

    def __init__(self, scene: Scene) -> None:
        self.switch, self._log = scene.folder / "look-up", scene.folder / "lookups"
        self._log.touch()
        self._log.chmod(0o666)
        scene.lab.popen(OUTSIDE, [*shlex.split(script(lookup_app)), "server", scene.outside])
        client = f"{script(lookup_app)} client {_NAME} /mnt/{self.switch.name} /mnt/{self._log.name}"
        scene.create("uploader", f"--network net --allow-to {_NAME}:443", client)

    def wait_for_next(self) -> None:
        now_s = time.monotonic()
        eventually(lambda: any(began_s > now_s for began_s, _ in self._read()), "a lookup has ended")

    def longest_ms(self, start_s: float, end_s: float) -> float:
        """Return the longest of the lookups that were under way between two times."""
        waits = (took_s for began_s, took_s in self._read() if start_s - took_s <= began_s < end_s)
        return 1e3 * max(waits, default=0)

    def _read(self) -> list[tuple[float, ...]]:
        return [tuple(map(float, line.split())) for line in self._log.read_text().split("\n")[:-1]]


def run_updates(scene: Scene, lookups: Lookups, costs: Costs) -> None:
    """Spread the updates over one period of the worker's repair, so that each phase includes one."""
    worker, updates = scene.daemon_pid("w1"), scene.plan.size(_UPDATES, 1)
    slot_s = scene.plan.report.wait_s(REPAIR_PERIOD_S / updates)
    lookups.switch.touch()
    lookups.wait_for_next()
    before, times = cpu_s([worker]), [time.monotonic()]
    for _ in range(updates):
        scene.swarmnet("service update -q --force unused")
        time.sleep(max(times[-1] + slot_s - time.monotonic(), 0))
        times.append(time.monotonic())
    lookups.wait_for_next()
    lookups.switch.unlink()
    scene.wait_until_quiet(worker)
    costs.update_ms.append(1e3 * (cpu_s([worker]) - before) / updates)
    longest = [lookups.longest_ms(*slot) for slot in pairwise(times)]
    costs.lookup_ms.append(mean(longest))
    costs.longest_lookup_ms = max(costs.longest_lookup_ms, *longest)


def run_restart(scene: Scene, costs: Costs) -> None:
    """Count the new worker's CPU time until it has started a task, and is quiet."""
    scene.lab.stop("w1", keep_sockets=True)
    daemon = Daemon.on(scene.lab, "w1")
    daemon.start_as_before()
    daemon.wait_until_answering()
    scene.swarmnet(f"service scale unused={_REPLICAS + 1}")
    scene.wait_until_quiet(worker := scene.daemon_pid("w1"))
    costs.restart_ms.append(1e3 * cpu_s([worker]))
    scene.swarmnet(f"service scale unused={_REPLICAS}")


def measure_deploys(plan: Plan, rows: Collection[str], tasks: int, rounds: int) -> None:
    """Measure in the order idle, busy, busy, idle and so on, which cancels a drift in the machine's speed."""
    idle, busy = Costs(), Costs()
    with staged(plan, f"deploys-{tasks}") as scene:
        neighbours, lookups = scene.add_neighbours(tasks), Lookups(scene)
        scene.create("unused", f"--network net --replicas {_REPLICAS} --update-monitor 1s", "sleep infinity")
        previous = idle
        for number in range(2 * rounds):
            costs = busy if number % 4 in (1, 2) else idle
            if costs is busy and previous is idle:
                scene.make_busy(neighbours)
            elif costs is idle and previous is busy:
                neighbours.rest()
            previous = costs
            if "restart" in rows:
                run_restart(scene, costs)
            if "update" in rows or "lookup" in rows:
                scene.wait_until_quiet(scene.daemon_pid("w1"))
                run_updates(scene, lookups, costs)
            costs.entries.append(neighbours.entries())
    _report(plan, rows, f"among {tasks} busy tasks", busy, idle)


def _report(plan: Plan, rows: Collection[str], where: str, busy: Costs, idle: Costs) -> None:
    entries = plan.check_busy(where, min(busy.entries)) | {"peer_entries": max(idle.entries)}
    longest = {"longest": round(busy.longest_lookup_ms, 1), "peer_longest": round(idle.longest_lookup_ms, 1)}
    for row, case, ours, peer, target in (
        ("update", "worker's CPU for an unused service's update", busy.update_ms, idle.update_ms, _CPU_RATIO),
        ("restart", "worker's CPU for a restart", busy.restart_ms, idle.restart_ms, _CPU_RATIO),
        ("lookup", "longest lookup under a rule in an update", busy.lookup_ms, idle.lookup_ms, _LOOKUP_RATIO),
    ):
        if row in rows:
            extra = entries | (longest if row == "lookup" else {})
            plan.report.figure(
                f"{case}, {where}", "ms", ours, target, peer=peer, peer_name="idle", extra=extra
            )
