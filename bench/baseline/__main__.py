"""Comparison with an earlier release, for the figures that have no absolute target.

    python -m bench.baseline [--beside 0.3.0] [--rounds 3] [--only dns gossip policy datapath]

This tree and the compiled release take turns, each running its own benchmark. A figure that has a peer counts
as its ratio to that peer. Without a release, this tree is compared with itself.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from bench.previous_release import BASELINE, MAX_SLOWDOWN, ROOT, add_beside, install_release
from bench.report import Target, new_parser, parse, reporting

_COST: Final = Target(MAX_SLOWDOWN, of="ratio")
_RATE: Final = Target(1 / MAX_SLOWDOWN, of="ratio", at_least=True)
ROWS: Final = {
    # benchmark: (its arguments, a part of each case's name, the target)
    "dns": ("--runs 3", ("not asked before", "a forwarded name"), _COST),
    "gossip": ("--quick --only pieces", ("a core's datagrams",), _RATE),
    "policy": ("--only kernel", ("TCP, one stream", "new connections"), _RATE),
    "datapath": ("--quick --only node", ("from assignment to ready",), _COST),
}


def measure(python: Path, tree: Path, name: str, *, smoke: bool) -> list[dict[str, Any]]:
    """Run a tree's benchmark and return the figures to compare, whether or not it met its own targets."""
    arguments, cases, _ = ROWS[name]
    command = [str(python), "-m", f"bench.{name}", *(["--smoke"] if smoke else arguments.split())]
    if name == "datapath":
        command[:0] = sys.executable, "-m", "swarmnet.cli", "lab", "kernel", "--"
    output = subprocess.run(command, cwd=tree, stdout=subprocess.PIPE, text=True, check=False).stdout
    figures = [json.loads(line) for case in cases for line in output.splitlines() if case in line]
    if len(figures) != len(cases):
        sys.exit(f"bench.{name} in {tree} did not print one figure for each of {cases}:\n{output}")
    return figures


def main() -> None:
    parser = new_parser(__doc__)
    add_beside(parser, BASELINE)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=ROWS, nargs="+", default=ROWS)
    options = parse(parser, rounds=1, only=["dns"], beside="")
    sides = [(Path(sys.executable), ROOT)] * 2
    if options.beside:
        python = install_release(options.beside, compiled=True).with_name("python")
        sides[1] = python, python.parents[2]
    with reporting("baseline", smoke=options.smoke) as report:
        for name in options.only:
            runs = [measure(*side, name, smoke=options.smoke) for side in sides * options.rounds]
            for figures in zip(*runs, strict=True):
                first, values = figures[0], [each.get("ratio", each["median"]) for each in figures]
                report.figure(
                    f"{name}: {first['case']}",
                    f"times {first['peer_name']}" if "ratio" in first else first["unit"],
                    values[::2],
                    ROWS[name][2],
                    peer=values[1::2],
                    peer_name=options.beside or "itself",
                    in_turns=True,
                )


if __name__ == "__main__":
    main()
