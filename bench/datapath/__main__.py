"""Benchmark of programming the data path. Needs a kernel with ESP; see bench/README.md.

    make bench-datapath     ARGS=--quick, or "--only node"

The parts run one after the other, each in separate processes.
"""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Final

from bench.report import Report, Target, new_parser, reporting

ROOT: Final = Path(__file__).parents[2]
_TIMEOUT_S: Final = 600
_BATCH_PEERS: Final = 500
_NODE_SIZE: Final = (199, 2_000)
"""The number of peers and of endpoints."""


def run(module: str, *arguments: object) -> dict[str, list[float]]:
    """Run a benchmark module in a new network namespace, and return its JSON output."""
    command = ["unshare", "--net", sys.executable, "-m", f"bench.datapath.{module}", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, cwd=ROOT, check=True, timeout=_TIMEOUT_S)
    samples: dict[str, list[float]] = json.loads(done.stdout)
    return samples


def measure_programming(report: Report, rounds: int) -> None:
    peers = 2 if report.smoke else _BATCH_PEERS
    samples = run("batch", rounds, peers)
    case = f"{2 * peers:,} SAs and {peers + 2} policies added"
    for peer, max_ratio in (("ip -batch", 1.2), ("one by one", 0.2)):
        target = Target(max_ratio, of="ratio")
        report.figure(
            case,
            "ms",
            samples["ours"],
            target,
            peer=samples[peer],
            peer_name=peer,
            in_turns=True,
        )


def measure_node(report: Report, rounds: int) -> None:
    peers, endpoints = (2, 4) if report.smoke else _NODE_SIZE
    samples: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for name, values in run("node", peers, endpoints).items():
            samples[name] += values
    network = f"a network of {peers + 1} nodes and {endpoints:,} endpoints"
    rows = (
        (f"{network}: joined, from assignment to ready", "s", "joined_s", None),
        (f"{network}: rotated, the kernel's work", "ms", "kernel_ms", 100.0),
        (f"{network}: rotated, the data path at work", "ms", "rotated_ms", None),
        (f"{network}: rotated, event loop held up at most", "ms", "late_ms", Target(20.0, of="max")),
        (f"{network}: reconciled with nothing to do, CPU", "ms", "reconciled_ms", 100.0),
    )
    for case, unit, name, target in rows:
        report.figure(case, unit, samples[name], target)


PARTS: Final = {
    "programming": (measure_programming, 15, 2),
    "node": (measure_node, 5, 1),
}
"""Each part's function, its number of rounds, and its number of rounds with --quick."""


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=[*PARTS, "traffic"], action="append")
    parser.add_argument(
        "--quick", action="store_true", help="run fewer rounds; the figures are less reliable"
    )
    arguments = parser.parse_args()
    with reporting("datapath", smoke=arguments.smoke) as report:
        for name in arguments.only or PARTS:
            if name == "traffic":  # the Makefile runs bench.overlays, which boots its own kernel
                print("make bench-overlays measures the cost of traffic", file=sys.stderr)
                continue
            part, rounds, quick = PARTS[name]
            part(report, 1 if arguments.smoke else quick if arguments.quick else rounds)


if __name__ == "__main__":
    main()
