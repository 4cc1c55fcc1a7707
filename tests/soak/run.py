"""Run a swarm for a long time under realistic churn and faults.

    make soak MINUTES=60 SEED="1 2 3"

Each seed gets its own lab on the host's kernel, with three managers and five workers, and the labs run in
parallel. Logs to standard error, and prints one JSON object per figure. The exit status is 1 if a check
fails; faults.txt in the log directory then shows the events that led to each failure.

A long run takes more than MINUTES, because the baseline is measured once the managers' histories are full.

`--kernel auto` adds encrypted networks on a kernel without ESP. User-mode-linux has one slow CPU, so such a
run has less churn, does not fill the histories, and does not judge memory. Faults and rotations are the same.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from tests.soak.clock import Clocks
from tests.soak.experiment import FIGURES

from swarmnet.host.system import libc

_SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
_ROOT: Final = Path(__file__).parents[2]


def begin(
    seconds: float, seed: int, managers: int, workers: int, logs: Path, *, kernel: str = "host"
) -> subprocess.Popen[bytes]:
    """Start a soak run in a new lab. The run writes its figures to `logs`/figures.jsonl."""
    logs.mkdir(parents=True, exist_ok=True)
    for old in logs.glob("*.*"):
        old.unlink()
    hosts = [f"{kind}{n}" for kind, count in (("m", managers), ("w", workers)) for n in range(1, count + 1)]
    clocks = Clocks.build(logs / "clocks", hosts)
    lab = [_SWARMNET, "lab", "run", "--kernel", kernel, "--managers", str(managers)]
    lab += ["--workers", str(workers), "--logs", str(logs), "--"]
    command = [sys.executable, "-m", "tests.soak.experiment", str(logs), str(seconds), str(seed)]
    command += [] if kernel == "host" else ["--light"]
    return subprocess.Popen(
        [*lab, *command],
        cwd=_ROOT,
        env=os.environ | clocks.environment(),
        stdout=sys.stderr,
        preexec_fn=libc.die_with_parent,  # noqa: PLW1509 - this process has no other threads
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, nargs="+", default=[1])
    parser.add_argument("--managers", type=int, default=3)
    parser.add_argument("--workers", type=int, default=5)
    parser.add_argument("--kernel", choices=("host", "auto", "uml"), default="host")
    parser.add_argument("--logs", type=Path, default=Path("out/soak"))
    arguments = parser.parse_args()
    logs = {seed: (arguments.logs / f"seed-{seed}").absolute() for seed in arguments.seed}
    size = arguments.managers, arguments.workers
    runs = [
        begin(arguments.minutes * 60, seed, *size, folder, kernel=arguments.kernel)
        for seed, folder in logs.items()
    ]
    statuses = [each.wait() for each in runs]
    for seed, folder in logs.items():
        figures = folder / FIGURES
        for figure in figures.read_text().splitlines() if figures.exists() else ():
            print(json.dumps({"seed": seed} | json.loads(figure)))
    sys.exit(max(statuses))


if __name__ == "__main__":
    main()
