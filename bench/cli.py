"""How long an operator waits for `swarmnet` to answer at all: processes from start to end, one by one.

    python -m bench.cli [--runs 30]

Lists are asked of a manager in a lab, over its unix socket. Beside each a Python that does nothing, which
tells how fast the machine is.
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
NOTHING: Final = (sys.executable, "-c", "pass")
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
        again = [sys.executable, "-m", "bench.cli", *sys.argv[1:]]
        sys.exit(subprocess.run([*lab, *again], check=False, cwd=Path(__file__).parents[1]).returncode)
    with reporting("cli", smoke=options.smoke) as report:
        for command, target_s in TARGET_S.items():
            argv = (SWARMNET, *command.split())
            if not options.smoke:
                measure(*argv)  # the files are in memory from here on
            times, bare = zip(
                *((measure(*argv), measure(*NOTHING)) for _ in range(options.runs)), strict=True
            )
            report.figure(f"swarmnet {command}", "s", times, target_s, peer=bare, peer_name="python -c pass")


if __name__ == "__main__":
    main()
