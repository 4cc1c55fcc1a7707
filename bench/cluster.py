"""The figures of a cluster: three managers and three workers, five times on each kernel.

    python -m bench.cluster [--runs 5] [--kernel host|uml]... [--beside COMMIT]

On this machine's kernel with plain networks; in the one with ESP with encrypted ones. Each run is a new lab,
in which cluster_run.py measures. Each figure is one JSON line. A smoke run uses only this machine's kernel.

With --beside an earlier release is measured as well, in turns: to start a task must not take 10% longer than
it did there. Neither of the two is compiled then.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from bench.cluster_run import STARTED
from bench.earlier import prepared
from bench.report import Report, Target, new_parser, parse, reporting

ROOT: Final = Path(__file__).parents[1]
_SOURCES: Final = ":".join(str(ROOT / each) for each in ("core", "manager"))
"""First in the path, they are taken in place of what was compiled of them."""


class Release(NamedTuple):
    """`swarmnet`: its command."""

    swarmnet: Path
    variables: Mapping[str, str] = {}


OURS: Final = Release(Path(sys.executable).with_name("swarmnet"))

_SLOWER: Final = Target(1.1, "ratio")
TARGET: Final = {
    # case: (unit, this machine's kernel with plain networks, the ESP kernel with encrypted ones)
    "worker joined, by the API": ("s", 0.1, 0.5),
    "worker joined, by the CLI": ("s", 0.25, 1.0),
    "network created, by the CLI": ("s", 0.25, 1.0),
    "service of 3 created until all reach each other": ("s", 1.0, 3.0),
    "scaled up until the new task answers on another host": ("s", 0.7, 2.0),
    STARTED: ("s", 0.4, 1.5),
    "leading manager killed until the next write": ("s", 1.5, 3.0),
    "pings lost in a rotation at 200/s": ("pings", 0, 0),
    "memory of an idle manager": ("MiB", 120, 120),
    "memory of an idle worker": ("MiB", 100, 100),
}


def measure(kernel: str, release: Release, *, smoke: bool) -> dict[str, list[float]]:
    """The figures of one run in a lab of its own."""
    with tempfile.TemporaryDirectory() as folder:
        figures = Path(folder) / "figures.json"
        lab = [
            str(release.swarmnet),
            "lab",
            "run",
            "--managers",
            "3",
            "--workers",
            "3",
            "--kernel",
            kernel,
            "--no-join",
        ]
        inside = [
            sys.executable,
            "-m",
            "bench.cluster_run",
            str(figures),
            "plain" if kernel == "host" else "encrypted",
            *(["--smoke"] if smoke else []),
        ]
        done = subprocess.run(
            [*lab, "--logs", f"{folder}/logs", "--", *inside],
            stderr=subprocess.PIPE,
            cwd=ROOT,
            env=os.environ | release.variables,
            check=False,
        )
        if done.returncode:
            sys.exit(f"a run on the {kernel} kernel failed:\n{done.stderr.decode(errors='replace')}")
        samples: dict[str, list[float]] = json.loads(figures.read_text())
        return samples


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--kernel", choices=("host", "uml"), action="append")
    parser.add_argument("--beside", default="", metavar="COMMIT", help="measure this release as well")
    arguments = parse(parser, runs=1)
    releases = [OURS]
    if arguments.beside:
        releases = [OURS._replace(variables={"PYTHONPATH": _SOURCES}), Release(prepared(arguments.beside))]
    kernels = arguments.kernel or (("host",) if arguments.smoke else ("host", "uml"))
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
    report: Report, case: str, kernel: str, found: list[defaultdict[str, list[float]]], beside: str
) -> None:
    unit, *targets = TARGET[case]
    name = f"{case} ({'host kernel, plain' if kernel == 'host' else 'ESP kernel, encrypted'})"
    ours, *earlier = (each[case] for each in found)
    if earlier:
        target = _SLOWER if case == STARTED else None
        report.figure(name, unit, ours, target, peer=earlier[0], peer_name=beside, in_turns=True)
    else:
        report.figure(name, unit, ours, targets[kernel == "uml"])


if __name__ == "__main__":
    main()
