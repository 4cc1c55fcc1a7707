"""What the workers of a large lab send while idle, and what a rolling update on another worker costs them."""

import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

from bench.idle_worker.processes import cpu_s, daemon_pids
from bench.idle_worker.traffic import deploy, sent_bytes
from bench.previous_release import ROOT, install_release, is_compiled, lab_of
from bench.report import Report, Target
from tests.e2e.labs import PatientSwarm
from tests.support.waiting import eventually

from swarmnet.core.limits import HEARTBEAT_PERIOD_S, MAX_HEARTBEAT_PERIOD_S
from swarmnet.lab import Lab
from swarmnet.worker.network.overlay.namespaces import in_namespace_at
from swarmnet.worker.network.reconciler import REPAIR_PERIOD_S

TARGET_WORKERS: Final = 40
_TARGET_KB_PER_S: Final = 3.5
_NO_GROWTH: Final = Target(1.01, of="ratio")
"""The 1% is the method's resolution: gossip picks its peers and times at random."""
_UPDATE_RATIO: Final = Target(1.2, of="ratio")
_SERVER: Final = "w1"
_PORT: Final = 8080
_REPLICAS, _ROUNDS = 4, 5
_AFTERMATH_S: Final = 3.0
_UNTIL_IDLE_S: Final = 45.0
_CAPTURE_S: Final = 124.0
"""One period of an idle path's full-size probes."""
_TIMEOUT_S: Final = 600


class Usage(NamedTuple):
    """The mean use of the workers other than `_SERVER` during some time."""

    seconds: float
    cpu_ms: float
    sent_kb: float

    def since(self, start: Usage) -> Usage:
        return Usage(*(now - was for now, was in zip(self, start, strict=True)))

    def cpu_ms_above(self, idle: Usage) -> float:
        """Subtract the idle work, which would hide a difference between two updates."""
        return self.cpu_ms - idle.cpu_ms * self.seconds / idle.seconds


class Fleet:
    def __init__(self, lab: Lab, replicas: int, *, encrypted: bool) -> None:
        """Deploy the global services, and the one to update, which has every worker as a peer."""
        self._lab, self._swarm, self._replicas = lab, PatientSwarm(lab), replicas
        self._others = [each for each in lab.of_kind("worker") if each.name != _SERVER]
        self.set_heartbeat(MAX_HEARTBEAT_PERIOD_S)  # deploying overloads a small machine
        deploy(self._swarm, len(self._others) + 1, encrypted=encrypted)
        self._swarm.ask(
            f"service create -q --name web --replicas {replicas} --constraint node.hostname=={_SERVER}"
            f" --network n1 --publish {_PORT}:80 --update-monitor 1s host busybox httpd -f -h /etc"
        )
        self._daemons = [daemon_pids(lab.network_namespace(each)) for each in self._others]

    def set_heartbeat(self, seconds: float) -> None:
        self._swarm.ask(f"swarm update --dispatcher-heartbeat {seconds:.0f}s")

    def update(self, report: Report) -> Usage:
        """Return the use during whole periods of the workers' repair, which would otherwise be noise."""
        self._use_each_task()
        start, argv = self._usage(), ["swarmnet", "service", "update", "-q", "--force", "web"]
        if (done := self._lab.run("m1", argv, timeout_s=_TIMEOUT_S)).returncode:
            sys.exit(f"the update failed: {done.stderr}")
        time.sleep(report.wait_s(_AFTERMATH_S))
        time.sleep(report.wait_s((start.seconds - time.monotonic()) % REPAIR_PERIOD_S))
        return self._usage().since(start)

    def rest(self, seconds: float) -> tuple[Usage, Counter[str]]:
        """Return the idle use, and the bytes that one worker has sent by kind."""
        start = self._usage()
        kinds = sent_bytes(self._lab.network_namespace(self._others[0]), seconds)
        return self._usage().since(start), kinds

    def _use_each_task(self) -> None:
        """Send requests until each task has answered. Nothing waits for the peers of one without clients."""
        answers: set[bytes] = set()

        def have_all_answered() -> bool:
            connection = HTTPConnection(str(self._others[-1].address), _PORT, _TIMEOUT_S)
            outside = self._lab.network_namespace(self._lab.host("m1"))
            with in_namespace_at(outside), closing(connection), suppress(OSError):
                connection.request("GET", "/hostname")
                answers.add(connection.getresponse().read())
            return len(answers) == self._replicas

        eventually(have_all_answered, "each task has answered", _TIMEOUT_S)

    def _usage(self) -> Usage:
        tables = (Path(f"{self._lab.root()}/proc/{each.pid}/net/dev").read_text() for each in self._others)
        sent = (int(each.partition(" eth0:")[2].split()[8]) for each in tables)
        return Usage(time.monotonic(), 1e3 * mean(map(cpu_s, self._daemons)), mean(sent) / 1e3)


def measure_fleet(report: Report, workers: int, beside: str, *, encrypted: bool) -> None:
    """Run both releases' labs at once, so that a change in the machine's speed affects both."""
    releases = {"current": Path(sys.executable).parent}
    if beside:
        releases["previous"] = install_release(beside, compiled=is_compiled()).parent
    replicas, rounds = (2, 1) if report.smoke else (_REPLICAS, _ROUNDS)
    with ExitStack() as stack, ThreadPoolExecutor(len(releases)) as pool:
        fleets = []
        for name, programs in releases.items():
            options, logs = ["--managers=1", f"--workers={workers}"], ROOT / "out/bench-idle-worker" / name
            lab = stack.enter_context(lab_of(programs, options, logs))
            fleets.append(Fleet(lab, replicas, encrypted=encrypted))
        for fleet in fleets:
            fleet.set_heartbeat(HEARTBEAT_PERIOD_S)
        time.sleep(report.wait_s(_UNTIL_IDLE_S))
        turns = [list(pool.map(lambda each: each.update(report), fleets)) for _ in range(rounds)]
        time.sleep(report.wait_s(_UNTIL_IDLE_S))  # resting after the updates shows what they leave behind
        rests = list(pool.map(lambda each: each.rest(report.wait_s(_CAPTURE_S)), fleets))
    case = f"idle worker among {workers}, {'plain and encrypted' if encrypted else 'plain'} networks"
    idle, kinds = [usage for usage, _ in rests], rests[0][1]

    def compare(name: str, unit: str, values: Sequence[Sequence[float]], target: Target | None) -> None:
        ours, theirs = values if beside else (*values, ())
        target = target if beside else None
        report.figure(f"{case}, {name}", unit, ours, target, peer=theirs, peer_name=beside, in_turns=True)

    report.figure(
        f"{case}, sent by one",
        "kB/s",
        [kinds.total() / idle[0].seconds / 1e3],
        _TARGET_KB_PER_S if workers == TARGET_WORKERS and not encrypted else None,
        extra={kind: round(count / idle[0].seconds / 1e3, 3) for kind, count in kinds.most_common()},
    )
    compare("sent", "kB/s", [[each.sent_kb / each.seconds] for each in idle], _NO_GROWTH)
    compare("CPU", "ms/s", [[each.cpu_ms / each.seconds] for each in idle], None)
    updates = list(zip(*turns, strict=True))
    added = [[each.cpu_ms_above(rest) for each in own] for own, rest in zip(updates, idle, strict=True)]
    compare(f"CPU added by an update of {replicas} tasks", "ms", added, _UPDATE_RATIO)
