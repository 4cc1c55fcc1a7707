"""Benchmark of common operations on three managers and three workers.

    python -m bench.cluster [--runs 5] [--kernel host|auto|uml|qemu]... [--beside COMMIT]

Networks are plain on the host kernel and encrypted on the ESP kernel. Each run starts a new lab and executes
run.py in it. A smoke run uses only the host kernel.

With --beside, runs alternate with those of a previous release, and starting a task must be at most 10% slower
than in that release, and a new service at most 15%.
"""

import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.cluster.run import NEW_SERVICE, STARTED
from bench.previous_release import add_beside, install_release
from bench.report import Report, Target, new_parser, parse, reporting

ROOT: Final = Path(__file__).parents[2]


CURRENT: Final = Path(sys.executable).with_name("swarmnet")

_TARGET_BESIDE: Final = {STARTED: Target(1.1, "ratio"), NEW_SERVICE: Target(1.15, "ratio")}
TARGET: Final = {
    # case: (unit, target on the host kernel, target on the ESP kernel)
    "worker joined, by the API": ("s", 0.1, 0.5),
    "worker joined, by the CLI": ("s", 0.25, 1.0),
    "network created, by the CLI": ("s", 0.25, 1.0),
    NEW_SERVICE: ("s", 1.0, 3.0),
    "scaled up until the new task answers on another host": ("s", 0.7, 2.0),
    STARTED: ("s", 0.4, 1.5),
    "leading manager killed until the next write": ("s", 1.5, 3.0),
    "pings lost in a rotation at 200/s": ("pings", 0, 0),
    "memory of an idle manager": ("MiB", 120, 120),
    "memory of an idle worker": ("MiB", 100, 100),
}


def measure(kernel: str, release: Path, *, smoke: bool) -> dict[str, list[float]]:
    """Run run.py once in a new lab, and return its samples by case."""
    lab = "--managers", "3", "--workers", "3", "--kernel", kernel, "--no-join"
    arguments = "plain" if kernel == "host" else "encrypted", *(["--smoke"] if smoke else [])
    return run_in_lab(release, lab, "bench.cluster.run", arguments)


def run_in_lab(
    release: Path, options: Sequence[str], module: str, arguments: Sequence[str]
) -> dict[str, list[float]]:
    """Run a module in a new lab, and return the samples that it writes to the file in its first argument."""
    with tempfile.TemporaryDirectory() as folder:
        figures = Path(folder) / "figures.json"
        lab = [str(release), "lab", "run", *options]
        inside = [sys.executable, "-m", module, str(figures), *arguments]
        done = subprocess.run(
            [*lab, "--logs", f"{folder}/logs", "--", *inside],
            stderr=subprocess.PIPE,
            cwd=ROOT,
            check=False,
        )
        if done.returncode:
            sys.exit(f"{module} {' '.join(arguments)} failed:\n{done.stderr.decode(errors='replace')}")
        samples: dict[str, list[float]] = json.loads(figures.read_text())
        return samples


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--kernel", choices=("host", "auto", "uml", "qemu"), action="append")
    add_beside(parser, "")
    arguments = parse(parser, runs=1)
    releases = [CURRENT]
    if arguments.beside:
        releases.append(install_release(arguments.beside, compiled=True))
    kernels = arguments.kernel or (("host",) if arguments.smoke else ("host", "auto"))
    with reporting("cluster", smoke=arguments.smoke) as report:
        for kernel in kernels:
            by_release: list[defaultdict[str, list[float]]] = [defaultdict(list) for _ in releases]
            for _ in range(arguments.runs):
                for release, figures in zip(releases, by_release, strict=True):
                    for case, values in measure(kernel, release, smoke=arguments.smoke).items():
                        figures[case].extend(values)
            for case in TARGET:
                _report_case(report, case, kernel, by_release, arguments.beside)


def _report_case(
    report: Report, case: str, kernel: str, samples: list[defaultdict[str, list[float]]], beside: str
) -> None:
    unit, *targets = TARGET[case]
    name = f"{case} ({'host kernel, plain' if kernel == 'host' else 'ESP kernel, encrypted'})"
    ours, *previous = (each[case] for each in samples)
    if previous:
        target = _TARGET_BESIDE.get(case)
        report.figure(name, unit, ours, target, peer=previous[0], peer_name=beside, in_turns=True)
    else:
        report.figure(name, unit, ours, targets[kernel != "host"])
