"""The figures of the data path, in a kernel with ESP; see docs/performance.md.

    make bench-datapath     ARGS=--quick, or "--only traffic"

Each figure is one JSON line. The parts run one after the other, each in
processes of its own.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

from bench.report import Report, Target, new_parser, reporting

ROOT: Final = Path(__file__).parents[1]
_TIMEOUT_S: Final = 600
_LEAST_OF_HANDMADE: Final = {"encrypted": 0.95, "plain": 0.97}
_TURNS: Final = 40
_BATCH_PEERS: Final = 500
_NODE_SIZE: Final = (199, 2_000)
"""Peers and endpoints."""
_TRAFFIC: Final = {
    "tcp": ("TCP, one stream", "Mbit/s"),
    "udp": ("UDP, the largest datagrams", "Mbit/s"),
    "round trips": ("round trips of small datagrams", "1/s"),
}


def run(module: str, *arguments: object) -> dict[str, list[float]]:
    """What the module tells, alone in a network namespace."""
    command = ["unshare", "--net", sys.executable, "-m", f"bench.{module}", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, cwd=ROOT, check=True, timeout=_TIMEOUT_S)
    told: dict[str, list[float]] = json.loads(done.stdout)
    return told


def traffic(report: Report, rounds: int) -> None:
    """Beside a tunnel made by hand that serves several tasks as ours does; and, for information, beside one
    whose VXLAN device is the only task's own interface. `rounds` times anew.
    """
    turns = 1 if report.smoke else _TURNS
    for kind, least in _LEAST_OF_HANDMADE.items():
        told: list[Any] = [run("datapath_traffic", turns, kind) for _ in range(rounds)]
        for measure, (what, unit) in _TRAFFIC.items():
            ours, bridged, direct = (
                [value for each in told for value in each[measure][name]]
                for name in ("swarmnet", "bridged", "direct")
            )
            target = Target(least, of="ratio", at_least=True)
            report.figure(
                f"{kind}: {what}",
                unit,
                ours,
                target,
                peer=bridged,
                peer_name="made by hand",
                in_turns=True,
            )
            report.figure(
                f"{kind}: {what}, a host's only task",
                unit,
                ours,
                None,
                peer=direct,
                peer_name="VXLAN device in the task",
                in_turns=True,
            )


def programming(report: Report, rounds: int) -> None:
    peers = 2 if report.smoke else _BATCH_PEERS
    told = run("datapath_batch", rounds, peers)
    case = f"{2 * peers:,} SAs and {peers + 2} policies added"
    for peer, most in (("ip -batch", 1.2), ("one by one", 0.2)):
        target = Target(most, of="ratio")
        report.figure(
            case,
            "ms",
            told["ours"],
            target,
            peer=told[peer],
            peer_name=peer,
            in_turns=True,
        )


def node(report: Report, rounds: int) -> None:
    peers, endpoints = (2, 4) if report.smoke else _NODE_SIZE
    told: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for name, values in run("datapath_node", peers, endpoints).items():
            told[name] += values
    network = f"a network of {peers + 1} nodes and {endpoints:,} endpoints"
    rows = (
        (f"{network}: joined, from assignment to ready", "s", "joined_s", 1.0),
        (f"{network}: rotated, the kernel's work", "ms", "kernel_ms", 100.0),
        (f"{network}: rotated, the data path at work", "ms", "rotated_ms", None),
        (f"{network}: rotated, event loop held up at most", "ms", "late_ms", Target(20.0, of="max")),
        (f"{network}: reconciled with nothing to do, CPU", "ms", "reconciled_ms", 100.0),
    )
    for case, unit, name, target in rows:
        report.figure(case, unit, told[name], target)


PARTS: Final = {"programming": (programming, 15, 2), "node": (node, 5, 1), "traffic": (traffic, 4, 1)}
"""Each with its rounds, and those of a quick run."""


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=PARTS, action="append")
    parser.add_argument("--quick", action="store_true", help="fewer rounds: it works, but says little")
    arguments = parser.parse_args()
    with reporting("datapath", smoke=arguments.smoke) as report:
        for name in arguments.only or PARTS:
            part, rounds, quick = PARTS[name]
            part(report, 1 if arguments.smoke else quick if arguments.quick else rounds)


if __name__ == "__main__":
    main()
