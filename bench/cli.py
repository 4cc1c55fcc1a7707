"""Benchmark of CLI latency: the time from process start to exit, one command at a time.

    python -m bench.cli [--runs 30]

The list commands query a lab manager over its unix socket. Each figure is compared with an empty Python
program, which shows the speed of the machine.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench.report import new_parser, parse, reporting

SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
EMPTY_PROGRAM: Final = (sys.executable, "-c", "pass")
INSIDE: Final = "SWARMNET_LAB"
TARGET_S: Final = {
    "--help": 0.15,
    "network --help": 0.15,
    "network ls": 0.25,
    "node ls": 0.25,
    "service ls": 0.25,
    "key ls": 0.25,
}


def measure(*argv: str) -> float:
    started = time.perf_counter()
    subprocess.run(argv, stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - started


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=30)
    options = parse(parser, runs=1)
    if INSIDE not in os.environ:
        lab = [SWARMNET, "lab", "run", "--kernel", "host", "--managers", "1", "--workers", "1", "--"]
        rerun = [sys.executable, "-m", "bench.cli", *sys.argv[1:]]
        sys.exit(subprocess.run([*lab, *rerun], check=False, cwd=Path(__file__).parents[1]).returncode)
    with reporting("cli", smoke=options.smoke) as report:
        for command, target_s in TARGET_S.items():
            argv = (SWARMNET, *command.split())
            if not options.smoke:
                measure(*argv)  # warm the page cache
            times, bare = zip(
                *((measure(*argv), measure(*EMPTY_PROGRAM)) for _ in range(options.runs)), strict=True
            )
            report.figure(f"swarmnet {command}", "s", times, target_s, peer=bare, peer_name="python -c pass")


if __name__ == "__main__":
    main()
