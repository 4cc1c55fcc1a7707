"""Benchmark of how the cost of one change to the leader's control loops grows with the swarm.

    python -m bench.loops [--times 10] [--replicas 3000] [--rounds 15] [--only swarm|service]

Two in-memory swarms of 100 workers are measured alternately. One has 100 networks, 500 services and 3,000
tasks, and the other `--times` as many. Each figure is the CPU time from the change until every loop is idle.
Raft, disks and workers are omitted, because their cost does not depend on the number of objects.

Two more swarms have a single service, of 100 and of `--replicas` tasks, which is drained and updated.
"""

import time
from collections.abc import Callable
from typing import Final

from bench.loops.service import OneService
from bench.report import Report, Target, new_parser, parse, reporting
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.loops.loop import AGAIN
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.creation import put_network
from swarmnet.manager.network.keymanager import KeyManager
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.reaper import Reaper
from swarmnet.manager.orchestrator.scheduler import Scheduler

WORKERS: Final = 100
NETWORKS, SERVICES_EACH, TASKS_EACH = 100, 5, 6
MAX_RATIO: Final = Target(2.0, of="ratio")
MAX_DRAIN_RATIO: Final = Target(3.5, of="ratio")


class Swarm:
    """An in-memory cluster state with the leader's control loops."""

    def __init__(self, networks: int) -> None:
        self.state = new_state()
        keys = KeyManager(Acknowledgements(self.state))
        self.plans = [
            each.plan for each in (trusting_orchestrator(), Allocator(), Scheduler(), Reaper(), keys)
        ]
        local.fill(self.state, *(local.node(f"w{n}", n) for n in range(1, WORKERS + 1)))
        for number in range(networks):
            self.network(f"n{number}")
        for number in range(SERVICES_EACH * networks):
            self._put_service(number, f"n{number % networks}")
        self.settle()

    def _put_service(self, number: int, network: str) -> None:
        """Add a service with running tasks."""
        made = local.service(f"s{number}", TASKS_EACH, [network])
        tasks = [
            types.Task(
                meta=types.Meta(id=f"{number:08}-{slot}"),
                service_id=made.meta.id,
                slot=slot,
                node_id=f"node-w{(number + slot) % WORKERS + 1}",
                spec=made.spec,
                spec_version=1,
                state=types.TASK_STATE_RUNNING,
                desired_state=types.TASK_STATE_RUNNING,
                state_at=stamp(local.NOW),
                started_at=stamp(local.NOW),
            )
            for slot in range(1, TASKS_EACH + 1)
        ]
        local.put(self.state, made, *tasks)

    def settle(self) -> None:
        """Run the control loops until none changes the state."""
        while True:
            before = self.state.index
            due = [local.commit(self.state, lambda t, plan=plan: plan(t, local.NOW)) for plan in self.plans]  # type: ignore[misc]
            if self.state.index == before and AGAIN not in due:
                return

    def network(self, name: str) -> None:
        made = types.Network(meta=types.Meta(id=name), name=name, driver="overlay", encrypted=True)
        local.commit(self.state, lambda t: put_network(t, made, local.NOW))

    def config(self, name: str) -> None:
        def decide(transaction: Transaction) -> None:
            if not transaction.with_name(types.Config, name):
                transaction.put(types.Config(meta=types.Meta(id=name), name=name, data=b"x"))

        local.commit(self.state, decide)

    def service(self, name: str) -> None:
        local.put(self.state, local.service(name, 3, ["n1"]))

    def update_task(self, name: str) -> None:
        """Change the status message of one task."""
        local.edit(self.state, types.Task, f"{0:08}-1", lambda task: setattr(task, "message", name))


def cost_ms(swarm: Swarm, change: Callable[[Swarm, str], None], name: str) -> float:
    began = time.process_time()
    change(swarm, name)
    swarm.settle()
    return (time.process_time() - began) * 1000


def compare(report: Report, small: Swarm, large: Swarm, rounds: int) -> None:
    for case, change in (
        ("one more network", Swarm.network),
        ("one more config", Swarm.config),
        ("one more service", Swarm.service),
        ("a task that changes", Swarm.update_task),
    ):
        names = [f"{case.rsplit(' ', 1)[1]}-{number}" for number in range(rounds)]
        pairs = [(cost_ms(large, change, name), cost_ms(small, change, name)) for name in names]
        ours, peer = zip(*pairs, strict=True)
        report.figure(case, "ms", ours, MAX_RATIO, peer=peer, peer_name="a tenth of it", in_turns=True)


def compare_services(report: Report, replicas: int, rounds: int) -> None:
    def create(count: int) -> OneService:
        swarm = Swarm(0)
        return OneService(swarm.state, swarm.plans, count)

    small, large = create(WORKERS), create(replicas)
    for what, measure, target in (
        ("a drain", OneService.drain_ms, MAX_DRAIN_RATIO),
        ("an update", OneService.update_ms, MAX_RATIO),
    ):
        ours, peer = zip(*((measure(large), measure(small)) for _ in range(rounds)), strict=True)
        case = f"one task of {what}, among {replicas} replicas"
        report.figure(case, "ms", ours, target, peer=peer, peer_name=f"among {WORKERS}", in_turns=True)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--times", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--replicas", type=int, default=3000)
    parser.add_argument("--only", choices=("swarm", "service"))
    options = parse(parser, times=2, replicas=200, rounds=2)
    networks = 2 if options.smoke else NETWORKS
    with reporting("loops", smoke=options.smoke) as report:
        if options.only != "service":
            compare(report, Swarm(networks), Swarm(networks * options.times), options.rounds)
        if options.only != "swarm":
            compare_services(report, options.replicas, options.rounds)


if __name__ == "__main__":
    main()
