"""The part of `bench.policy` that measures what one change costs a real worker.

w1 is on a network with many services of ten rules, and w2 on one with a tenth as many. They take turns. Every
tenth service has a task on w3. Each sample is the mean of a change and its reversal.
"""

import re
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Final

import grpc
from bench.idle_worker.processes import cpu_s, daemon_pids
from bench.report import Report, Target
from tests.e2e.labs import Swarm, eventually, run_dir
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import control_pb2, types_pb2
from swarmnet.api.v1.control_pb2_grpc import ControlStub
from swarmnet.core.network.rules.policy import parse_rules
from swarmnet.lab import running

_QUIET_S, _QUIET_CPU_MS = 0.2, 1.0
_RULES: Final = 10
_CHANGES: Final = {"rule": "one rule", "remote": "a remote task", "local": "a local task"}


class Worker:
    """A worker with one task on a network of its own. Remote tasks run on w3."""

    def __init__(self, report: Report, swarm: Swarm, host: str) -> None:
        self._report, self._swarm, self._host = report, swarm, host
        self._namespace = swarm.lab.network_namespace(swarm.lab.host(host))
        self._control = ControlStub(grpc.insecure_channel(f"unix://{run_dir(swarm.lab, 'm1')}/manager.sock"))

    def populate(self, services: int, subnet: str) -> None:
        self._swarm.ask(f"network create --opt policy=enforce --subnet {subnet} {self._host}")
        placed = {"local": self._host, "remote": "w3", "own": self._host, "peer": "w3"}
        for number, name in enumerate((*map(str, range(services)), *placed)):
            rules = [f"{self._host}-{(number + each) % services}:{80 + each}" for each in range(_RULES)]
            spec = types_pb2.ServiceSpec(
                name=f"{self._host}-{name}",
                image="host",
                command=["sleep", "infinity"],
                replicas=int(number % 10 == 0 and name not in placed),
                constraints=[f"node.hostname=={placed.get(name, 'w3')}"],
                networks=[self._host],
                allow_from=parse_rules(rules),
            )
            self._control.CreateService(control_pb2.CreateServiceRequest(spec=spec), timeout=TIMEOUT_S)
        for name in ("own", "peer"):
            self._scale(name, 1)
        listing = partial(self._control.ListServices, control_pb2.ListRequest())
        eventually(lambda: all(each.running == each.desired for each in listing().services), "all tasks")

    def cost(self, change: str) -> tuple[float, float]:
        """Return the CPU milliseconds and the bytes for a change: a `rule`, or a `local` or `remote` task."""
        cpu_ms, received = self._settle(), self._received()
        for count, verb in ((1, "add"), (0, "rm")):
            if change == "rule":
                option = f"--allow-from-{verb} {self._host}-peer:443"
                self._swarm.ask(f"service update --detach {option} {self._host}-own")
            else:
                self._scale(change, count)
            after_ms = self._settle()
        return (after_ms - cpu_ms) / 2, (self._received() - received) / 2

    def _scale(self, name: str, replicas: int) -> None:
        def has_converged() -> bool:
            tasks = self._control.ListTasks(control_pb2.ListTasksRequest(services=[service])).tasks
            return sum(each.state == types_pb2.TASK_STATE_RUNNING for each in tasks) == replicas

        service = f"{self._host}-{name}"
        self._control.ScaleService(control_pb2.ScaleServiceRequest(ref=service, replicas=replicas))
        eventually(has_converged, f"{replicas} tasks of {service}")

    def _settle(self) -> float:
        """Wait until the worker is idle, and return the CPU milliseconds of its processes."""
        pids = daemon_pids(self._namespace)
        while True:
            before = 1e3 * cpu_s(pids)
            time.sleep(self._report.wait_s(_QUIET_S))
            if (now := 1e3 * cpu_s(pids)) - before < _QUIET_CPU_MS or self._report.smoke:
                return now

    def _received(self) -> int:
        """Return the TCP payload that the worker has received from the manager."""
        command = (
            "nsenter",
            f"--net={self._namespace}",
            "ss",
            "-tin",
            "dst",
            self._swarm.lab.host("m1").address,
        )
        listing = subprocess.check_output(command, text=True)
        return sum(map(int, re.findall(r"bytes_received:(\d+)", listing)))


def measure_changes(report: Report, folder: Path, services: int) -> None:
    with running(managers=1, workers=3, logs=folder) as lab:
        many, few = (Worker(report, Swarm(lab), host) for host in ("w1", "w2"))
        many.populate(services, "10.64.0.0/16")
        few.populate(fewer := max(services // 10, 1), "10.65.0.0/16")
        # The changes alternate, so that a local task cannot reuse the previous one's encoded balancer.
        rounds = [
            {change: (many.cost(change), few.cost(change)) for change in _CHANGES}
            for _ in range(1 if report.smoke else 9)
        ]
        for change, case in _CHANGES.items():
            turns = [each[change] for each in rounds]
            for at, (what, unit) in enumerate((("a worker's CPU", "ms"), ("received", "bytes"))):
                report.figure(
                    f"{services:,} services: {case}, {what}",
                    unit,
                    [each[at] for each, _ in turns],
                    Target(1.5, of="ratio"),
                    peer=[each[at] for _, each in turns],
                    peer_name=f"{fewer:,} services",
                    in_turns=True,
                )
