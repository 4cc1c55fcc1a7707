"""The lab of one measurement: a manager, one or two workers, and a host outside the swarm."""

import json
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Final, NamedTuple

from bench.busy.neighbours import ENOUGH, OUTSIDE, Neighbours, Traffic, build_programs
from bench.idle_worker.processes import cpu_s, daemon_pids
from bench.previous_release import ROOT, lab_of
from bench.report import Report
from tests.e2e.labs import sandbox_namespace
from tests.faults.hitless.swarm import ExperimentError, eventually

from swarmnet.cli.lab.daemons import Daemon
from swarmnet.lab import Lab

USUAL_TASKS: Final = 20
_CLIENTS: Final = "198.18.0.0/15"
"""The addresses that the outside host holds, to stand for many clients."""
_TIMEOUT_S: Final = 900.0
_QUIET_S, _QUIET_CORES = 1.5, 0.08
_STARVED_CORES: Final = 0.5
"""A daemon whose threads wait this much for a CPU has work left, however little it gets done."""
_FILL_S: Final = 8.0


@dataclass(frozen=True, slots=True)
class Plan:
    """What all rows share."""

    report: Report
    programs: Path
    """The directory with the daemons to measure."""
    traffic: Traffic

    def size(self, full: int, smoke: int) -> int:
        return smoke if self.report.smoke else full

    def check_busy(self, case: str, entries: int) -> dict[str, float]:
        """Fail the run if a measurement ended with too few entries. Return their number as an extra field."""
        if entries < ENOUGH * self.traffic.entries and not self.report.smoke:
            self.report.fail(f"only {entries} conntrack entries were left: {case}")
        return {"entries": entries}


class Outcome(NamedTuple):
    stalled: int
    failed: int
    resent: int
    seconds: float


class Scene:
    def __init__(self, plan: Plan, lab: Lab, folder: Path) -> None:
        self.plan, self.lab = plan, lab
        self.folder = folder
        """Holds the compiled programs. Tasks see it as /mnt."""
        self.outside = lab.host(OUTSIDE).address

    def command(self, line: str) -> list[str]:
        return [str(self.plan.programs / "swarmnet"), *shlex.split(line)]

    def swarmnet(self, line: str) -> str:
        return self.run("m1", self.command(line))

    def run(self, host: str, argv: Sequence[str], namespace: str = "") -> str:
        done = self.lab.run(host, argv, namespace=namespace, timeout_s=_TIMEOUT_S)
        if done.returncode:
            raise ExperimentError(f"{shlex.join(argv)[:200]} failed: {done.stderr}")
        return done.stdout

    def create(self, name: str, options: str, command: str, host: str = "w1") -> None:
        """Create a service on one host, and wait until it runs."""
        self.swarmnet(
            f"service create -q --name {name} --constraint node.hostname=={host} --dns {self.outside}"
            f" --mount type=bind,source={self.folder},target=/mnt {options} host {command}"
        )

    def sandboxes(self, service: str) -> list[str]:
        """Return the network namespaces of a service's tasks, as their host sees them."""
        rows = self.swarmnet(f"service ps --format json --no-trunc {service}").splitlines()
        tasks = (each for each in map(json.loads, rows) if each["CurrentState"].startswith("Running"))
        return list(map(sandbox_namespace, tasks))

    def add_neighbours(self, tasks: int, *, looks_up: bool = False) -> Neighbours:
        traffic = self.plan.traffic._replace(looks_up=looks_up)
        neighbours = Neighbours(self.lab, self.folder, {"w1": tasks}, traffic)
        neighbours.deploy(self.swarmnet)
        return neighbours

    def make_busy(self, neighbours: Neighbours) -> None:
        neighbours.work(self.plan.report.wait_s(_FILL_S))

    def connect(self, arguments: str, sandbox: str = "", prefix: Sequence[str] = ()) -> Outcome:
        """Run `connections open` in a sandbox of w1, or else on the outside host."""
        argv = [*prefix, str(self.folder / "connections"), "open", *arguments.split()]
        stalled, failed, resent, seconds = self.run("w1" if sandbox else OUTSIDE, argv, sandbox).split()
        return Outcome(int(stalled), int(failed), int(resent), float(seconds))

    def wait_for_answer(self, address: str, port: int, sandbox: str = "") -> None:
        target = f"{address} {port} 1 0"
        eventually(lambda: not self.connect(target, sandbox).failed, f"{address}:{port} answers", 60)

    def daemon_pid(self, host: str) -> int:
        """Return the PID that the host's daemon has outside the lab."""
        inside = Daemon.on(self.lab, host).process().name
        for pid in daemon_pids(self.lab.network_namespace(self.lab.host(host))):
            if _pid_in_lab(pid) == inside:
                return pid
        raise ExperimentError(f"the daemon on {host} does not run")

    def wait_until_quiet(self, pid: int) -> None:
        """Wait until a daemon has finished the work that it does in the background."""
        seconds = self.plan.report.wait_s(_QUIET_S)
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline:
            used_s, waited_s = cpu_s([pid]), _wait_for_cpu_s(pid)
            time.sleep(seconds)
            is_starved = _wait_for_cpu_s(pid) - waited_s > _STARVED_CORES * seconds
            if cpu_s([pid]) - used_s < _QUIET_CORES * seconds and not is_starved:
                return
        raise ExperimentError("the worker never became quiet")


def _wait_for_cpu_s(pid: int) -> float:
    total_ns = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has ended, or the kernel keeps no such statistics
            total_ns += int((thread / "schedstat").read_text().split()[1])
    return total_ns / 1e9


def _pid_in_lab(pid: int) -> str:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return ""
    depth = len(Path("/proc/self/status").read_text().partition("NSpid:")[2].splitlines()[0].split())
    return "".join(status.partition("NSpid:")[2].splitlines()[0].split()[depth : depth + 1])


def script(module: ModuleType) -> str:
    """Return the command that runs a module which needs only the standard library."""
    return shlex.join(["/usr/bin/python3", "-IS", "-c", Path(str(module.__file__)).read_text()])


@contextmanager
def staged(plan: Plan, name: str, workers: int = 1) -> Iterator[Scene]:
    """Yield a new lab with the unencrypted networks `net` and `ingress`. The measured release starts it."""
    options = ["--managers=1", f"--workers={workers}", f"--host={OUTSIDE}"]
    with (
        TemporaryDirectory() as folder,
        lab_of(plan.programs, options, ROOT / "out/bench-busy" / name) as lab,
    ):
        Path(folder).chmod(0o755)  # tasks of the host image do not run as root
        build_programs(Path(folder))
        scene = Scene(plan, lab, Path(folder))
        scene.run(OUTSIDE, f"ip route add local {_CLIENTS} dev lo".split())
        scene.run("w1", f"ip route add {_CLIENTS} via {scene.outside}".split())
        scene.swarmnet("network create net")
        scene.swarmnet("network create --ingress --opt encrypted=false ingress")
        yield scene
