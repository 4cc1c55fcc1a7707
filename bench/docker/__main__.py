"""Benchmark of swarmnet beside a real docker swarm and a previous release, on identical lab hosts.

    python -m bench.docker [--only SECTION]... [--rounds N] [--beside RELEASE]

    tasks      idle daemons, the start, upkeep and stop of 100 tasks, and the client's CPU time
    health     health checks of 50 tasks
    logs       writing and reading a log of 20 MB
    image      loading and first starting an image of 300 MB in 30,000 files
    dense      one worker with 20 and with 250 tasks: one more task, listings, and a restart
    requests   failed requests during a drain, an update, a daemon's restart and a power loss
    pace       the duration of a drain of 10 of 20 replicas, and of an update of two

The contenders take turns at each section, each in a new lab. Docker is the first `dockerd` on PATH.
out/bench-docker/SECTION-CONTENDER-ROUND has the logs and each lab's own figures.
A smoke run has no previous release.
"""

import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench.availability.stage import note
from bench.docker.costs import Figure
from bench.docker.hosts import LAB_NAME_FILE, remove_cgroups
from bench.docker.sections import SECTIONS
from bench.previous_release import ROOT, add_beside, install_release, is_compiled
from bench.report import Report, Target, new_parser, parse, reporting

_CURRENT: Final = Path(sys.executable).parent
_NO_WORSE: Final = {"docker": 1.0, "previous": 1.1}


class Contender(NamedTuple):
    role: str
    """`current`, `docker` or `previous`."""
    name: str
    programs: Path


def find_contenders(dockerd: str, release: str) -> list[Contender]:
    version = subprocess.check_output([dockerd, "--version"], text=True).split()[2].rstrip(",")
    found = [
        Contender("current", "swarmnet", _CURRENT),
        Contender("docker", f"Docker {version}", Path(dockerd).parent),
    ]
    if release:
        found.append(Contender("previous", release, install_release(release, compiled=is_compiled()).parent))
    return found


def run_lab(report: Report, section: str, contender: Contender, number: int) -> list[Figure]:
    """Run one section in a new lab, and return its figures. A lab that ends early fails the report."""
    folder = ROOT / "out/bench-docker" / f"{section}-{contender.role}-{number}"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    command = [str(_CURRENT / "swarmnet"), "lab", "run", "--managers=0", "--workers=0", "--kernel=host"]
    command += [f"--host={name}" for name in SECTIONS[section].hosts]
    command += [f"--logs={folder}", "--", sys.executable, "-m", "bench.docker.sections", section]
    command += ["smoke" if report.smoke else "full", contender.role, str(contender.programs)]
    # Docker's daemons would call each other through a proxy, and unbuffered output slows swarmnet's client.
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.lower().endswith("_proxy") and name != "PYTHONUNBUFFERED"
    }
    note(f"{section}, round {number}: {contender.name}")
    with open(folder / "figures.jsonl", "w") as out, open(folder / "events.txt", "w") as log:
        status = subprocess.call(
            command, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL, stdout=out, stderr=log
        )
    if (folder / LAB_NAME_FILE).exists():
        remove_cgroups((folder / LAB_NAME_FILE).read_text())
    if status:
        report.fail(f"the lab of {contender.name} ended early; see {folder}/events.txt")
    return [Figure(*json.loads(line)) for line in (folder / "figures.jsonl").read_text().splitlines()]


def compare(report: Report, section: str, contenders: Sequence[Contender], rounds: int) -> None:
    """Print each figure of a section once for each peer that has it, or alone."""
    results: dict[Figure, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        first = number % len(contenders)
        for contender in (*contenders[first:], *contenders[:first]):
            for figure in run_lab(report, section, contender, number + 1):
                results[figure._replace(value=0)][contender.role].append(figure.value)
    for figure, values in results.items():
        if not (ours := values["current"]):
            continue
        peers = [each for each in contenders if each.role != "current" and values[each.role]]
        if not peers:
            report.figure(figure.case, figure.unit, ours, figure.at_most)
        for peer in peers:
            to_peer = Target(figure.ratio or _NO_WORSE[peer.role], "ratio")
            report.figure(
                f"{figure.case} (beside {peer.name})",
                figure.unit,
                ours,
                to_peer if figure.no_worse_than == peer.role else figure.at_most,
                peer=values[peer.role],
                peer_name=peer.name,
                in_turns=len(ours) == len(values[peer.role]) == rounds,
            )


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=list(SECTIONS), action="append")
    parser.add_argument("--rounds", type=int, default=3)
    add_beside(parser)
    arguments = parse(parser, rounds=1, beside="")
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not (dockerd := shutil.which("dockerd")):
        parser.error("there is no dockerd on PATH; `make bench-docker` installs one")
    contenders = find_contenders(dockerd, arguments.beside)
    with reporting("docker", smoke=arguments.smoke) as report:
        for section in arguments.only or SECTIONS:
            compare(report, section, contenders, arguments.rounds)


if __name__ == "__main__":
    main()
