"""Benchmark of availability: the requests that an application loses during maintenance and faults.

    python -m bench.availability [--only EVENT]... [--managers 1|3] [--network plain|encrypted]
                                 [--hosts idle|busy]

    upgrade     each daemon in turn is replaced by this release's, as under systemd
    restart     each daemon in turn restarts, as under systemd
    drain       a node with both stop-first replicas is drained, and one with the only start-first replica
    rollout     two replicas get a rolling update in the default order
    pull        the only replica is updated, stop-first, to a 300 MB image that its node lacks, and has
    reboot      a host with one of two replicas reboots without a drain: a worker's, and the leader's
    isolation   the worker of a pinned task loses the managers
    crash       the only replica crashes while the only manager is down, or two of three are
    power       a host with one of three tasks loses power
    blocked     the tunnels of a worker with one of three tasks are blocked

These share one lab for each swarm. It starts with the previous release, measures `restart` and `power` there,
and is then upgraded. The others share a second lab, with small disks and only this release:

    connections the only replica's host loses power, under clients that keep their connections open
    update      the only replica is updated beside a worker with a full disk, and with a read-only one
    log         the disk stalls under one of three replicas, which log each request
    mount       the only replica hangs on a mount, and cannot be killed
    leader      the disk of the leader of three stalls
    loss        a worker loses 30% of its packets
    restarting  two replicas get a rolling update while the clients' worker restarts
    stall       the clients' worker is frozen during updates, a scale-down, a drain and a shutdown
    dead        four replicas are updated twice beside a host that has lost power, and is not yet down

A third lab repeats `restart`, `drain`, `rollout` and `reboot` on busy hosts, with the same targets. Busy labs
run last and one at a time, because all labs on one kernel share its conntrack hash table.

out/bench-availability/SWARM, SWARM-sick and SWARM-busy have the logs. events.txt there lists each failed
request.
A smoke run has one plain swarm and no previous release.
"""

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final, Literal, NamedTuple

from bench.availability.app import INTERVAL_S, STARTUP_S
from bench.availability.events import EVENTS, IMAGE_LACKED, IMAGE_PRESENT
from bench.availability.sick import DISKS, SICK_EVENTS, Figure
from bench.availability.stage import POOLS, Request, count_failures, host_names
from bench.previous_release import ROOT, add_beside, install_release, is_compiled
from bench.report import Report, Target, new_parser, parse, reporting

Hosts = Literal["idle", "sick", "busy"]

_CURRENT: Final = Path(sys.executable).parent
_COMPARED: Final = ("restart", "power")
_BUSY_EVENTS: Final = ("restart", "drain", "rollout", "reboot")
_DETECTION_S: Final = 10
_RECOVERY_S: Final = 5 + 5 + STARTUP_S + 1
"""The default restart delay, the worker's allowance, the server's start and its next health check."""
_PULL_RATIO: Final = Target(1.5, of="ratio")


def count_late_failures(requests: Sequence[Request]) -> float:
    return count_failures([each for each in requests if each.began_s >= _DETECTION_S])


def measure_outage_s(requests: Sequence[Request]) -> float:
    """Return the time that the requests from the first failed one to the last failed one cover."""
    failed = [each.began_s for each in requests if each.error]
    return round(max(failed) - min(failed) + INTERVAL_S, 1) if failed else 0


def measure_recovery_s(requests: Sequence[Request]) -> float:
    """Return the time from the event to the first answer after the last failed request."""
    failed_s = max((each.began_s for each in requests if each.error), default=0)
    answers = (each.began_s + each.took_s for each in requests if each.began_s > failed_s)
    return round(min(answers, default=math.inf), 1)


def find_longest_wait_s(requests: Sequence[Request]) -> float:
    return max(each.took_s for each in requests)


class Measure(NamedTuple):
    name: str
    unit: str
    of: Callable[[Sequence[Request]], float]
    target: Target | None = None


_LOSSLESS: Final = (
    Measure("failed", "requests", count_failures, Target(0, "max")),
    Measure("longest wait", "s", find_longest_wait_s),
)
_OF_POOLS: Final = tuple(each._replace(target=None) for each in _LOSSLESS)
"""A connection ends with its task, so no drain can be lossless for a client that keeps it open."""
_MEASURES: Final = dict.fromkeys(EVENTS, _LOSSLESS) | {
    "crash": (Measure("serves again after", "s", measure_recovery_s, Target(_RECOVERY_S, "max")),),
    "pull": (Measure("failures last", "s", measure_outage_s),),
    "power": (
        Measure("failed", "requests", count_failures),
        Measure("failures last", "s", measure_outage_s, Target(1.6)),
    ),
    "blocked": (
        Measure(f"failed after {_DETECTION_S} s", "requests", count_late_failures, Target(0, "max")),
        Measure("failures last", "s", measure_outage_s),
    ),
}


@dataclass(frozen=True, slots=True)
class Setup:
    network: str
    managers: int
    hosts: Hosts

    @property
    def is_sick(self) -> bool:
        return self.hosts == "sick"

    @property
    def is_busy(self) -> bool:
        return self.hosts == "busy"

    def __str__(self) -> str:
        return f"{self.network}, {self.managers} manager{'s' * (self.managers > 1)}{', busy' * self.is_busy}"

    @property
    def folder(self) -> Path:
        name = f"{self.network}-{self.managers}-{self.hosts}".removesuffix("-idle")
        return ROOT / "out/bench-availability" / name

    @property
    def results(self) -> Path:
        return self.folder / ("figures.jsonl" if self.is_sick else "requests.jsonl")


def plan_steps(events: Sequence[str], previous: Path | None, compared: Sequence[str]) -> list[str]:
    """Return the directories and events for events.py."""
    before = [(previous, each) for each in events if previous and each in compared and each != "upgrade"]
    after = [(_CURRENT, each) for each in events if each != "upgrade"]
    upgrade = [(_CURRENT, "upgrade")] if previous and (before or "upgrade" in events) else []
    steps = (str(word) for step in (*before, *upgrade, *after) for word in step)
    return [str(previous if upgrade else _CURRENT), *steps]


def run_lab(setup: Setup, steps: Sequence[str], *, smoke: bool) -> int:
    """Run the steps in a new lab, and return its exit status."""
    shutil.rmtree(setup.folder, ignore_errors=True)
    setup.folder.mkdir(parents=True)
    setup.results.touch()
    command = [str(_CURRENT / "swarmnet"), "lab", "run", "--managers=0", "--workers=0"]
    command += [f"--host={name}" for name in host_names(setup.managers)]
    command += [f"--disk={name}" for name in DISKS if setup.is_sick]
    command += [f"--logs={setup.folder}", "--kernel", "host" if setup.network == "plain" else "auto", "--"]
    module = "bench.availability.sick" if setup.is_sick else "bench.availability.events"
    command += [sys.executable, "-m", module, str(setup.results), setup.network]
    command += ["smoke" if smoke else "full", *([] if setup.is_sick else [setup.hosts]), *steps]
    with open(setup.folder / "events.txt", "w") as log:
        return subprocess.call(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def report_figures(report: Report, setup: Setup, beside: str) -> None:
    ours: dict[tuple[str, str, str], list[list[Request]]] = defaultdict(list)
    theirs: dict[tuple[str, str, str], list[list[Request]]] = defaultdict(list)
    entries: dict[str, int] = {}
    for programs, event, case, window, count in map(json.loads, setup.results.read_text().splitlines()):
        entries[case] = count
        for client, requests in window.items():
            release = ours if Path(programs) == _CURRENT else theirs
            release[event, case, client].append([Request(*each) for each in requests])
    for (event, case, client), runs in ours.items():
        for measure in _OF_POOLS if client in POOLS else _MEASURES[event]:
            report.figure(
                f"{case}: {measure.name}, by {client} ({setup})",
                measure.unit,
                [measure.of(each) for each in runs],
                measure.target,
                peer=[measure.of(each) for each in theirs[event, case, client]],
                peer_name=beside,
                extra={"requests": sum(map(len, runs))}
                | ({"entries": entries[case]} if setup.is_busy else {}),
            )
        if case == IMAGE_LACKED:
            report.figure(
                f"{case}: failures last, compared, by {client} ({setup})",
                "s",
                list(map(measure_outage_s, runs)),
                _PULL_RATIO,
                peer=list(map(measure_outage_s, ours.get((event, IMAGE_PRESENT, client), ()))),
                peer_name="an image that the node has",
            )


def report_sick_figures(report: Report, setup: Setup) -> None:
    for line in setup.results.read_text().splitlines():
        figure = Figure(*json.loads(line))
        report.figure(f"{figure.case} ({setup})", figure.unit, [figure.value], figure.at_most)


def plan_labs(arguments: argparse.Namespace) -> dict[Setup, list[str]]:
    """Return the steps of each selected lab. Install the previous release if one of them needs it."""

    def selected(events: Iterable[str], hosts: str) -> list[str]:
        wanted = (each for each in events if not arguments.only or each in arguments.only)
        return list(wanted) if arguments.hosts in (None, hosts) else []

    idle, busy = selected(EVENTS, "idle"), selected(_BUSY_EVENTS, "busy")
    has_peer = arguments.beside and idle
    previous = install_release(arguments.beside, compiled=is_compiled()).parent if has_peer else None
    steps: dict[Hosts, list[str]] = {
        "idle": idle and plan_steps(idle, previous, idle if arguments.compare_all else _COMPARED),
        "sick": selected(SICK_EVENTS, "idle"),
        "busy": busy and plan_steps(busy, None, ()),
    }
    return {
        Setup(network, managers, hosts): steps[hosts]
        for hosts in steps
        if steps[hosts]
        for managers in (3, 1)
        for network in ("encrypted", "plain")
        if arguments.managers in (None, managers) and arguments.network in (None, network)
    }


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=[*EVENTS, *SICK_EVENTS], action="append")
    parser.add_argument("--managers", type=int, choices=(1, 3))
    parser.add_argument("--network", choices=("plain", "encrypted"))
    parser.add_argument("--hosts", choices=("idle", "busy"), help="only these; sick hosts count as idle")
    add_beside(parser)
    parser.add_argument("--compare-all", action="store_true", help="run all events on the peer too")
    parser.add_argument("--labs", type=int, default=len(os.sched_getaffinity(0)), help="labs at once")
    arguments = parse(parser, managers=1, network="plain", beside="")
    if not arguments.beside and (arguments.compare_all or "upgrade" in (arguments.only or ())):
        parser.error("--compare-all and --only upgrade need a release for --beside")
    if arguments.managers == 1 and "leader" in (arguments.only or ()):
        parser.error("--only leader needs --managers 3")
    if not (labs := plan_labs(arguments)):
        parser.error(f"--hosts busy has only these events: {', '.join(_BUSY_EVENTS)}")

    def run(setup: Setup) -> int:
        return run_lab(setup, labs[setup], smoke=arguments.smoke)

    with (
        reporting("availability", smoke=arguments.smoke) as report,
        ThreadPoolExecutor(arguments.labs) as pool,
    ):
        shared, alone = ([each for each in labs if each.is_busy == is_busy] for is_busy in (False, True))
        statuses = chain(pool.map(run, shared), map(run, alone))
        for setup, status in zip((*shared, *alone), statuses, strict=True):
            if setup.is_sick:
                report_sick_figures(report, setup)
            else:
                report_figures(report, setup, arguments.beside)
            if status:
                report.fail(f"the lab ({setup}) ended early; see {setup.folder}/events.txt")
