"""A swarm that lives for an hour, with the churn and the mishaps of a real one.

    make soak MINUTES=60 SEED="1 2 3"

Three managers and five workers in a lab of this kernel; one lab for each seed, side by side. Tells what
happens on standard error, and on standard output one JSON object a figure. The exit status is 1 if anything
did not hold: faults.txt, beside the logs, then tells of each fault what happened around it.

A long run takes more than its minutes: the first measure waits until the managers' histories are full.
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
from tests.soak.story import FIGURES

from swarmnet.cli.lab import linux

_SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
_ROOT: Final = Path(__file__).parents[2]


def begin(
    seconds: float, seed: int, managers: int, workers: int, logs: Path, *, kernel: str = "host"
) -> subprocess.Popen[bytes]:
    """A soak of its own. At its end the figures are in `logs`/figures.jsonl."""
    logs.mkdir(parents=True, exist_ok=True)
    for old in logs.glob("*.*"):
        old.unlink()
    hosts = [f"{kind}{n}" for kind, count in (("m", managers), ("w", workers)) for n in range(1, count + 1)]
    clocks = Clocks.build(logs / "clocks", hosts)
    lab = [_SWARMNET, "lab", "run", "--kernel", kernel, "--managers", str(managers)]
    lab += ["--workers", str(workers), "--logs", str(logs), "--"]
    story = [sys.executable, "-m", "tests.soak.story", str(logs), str(seconds), str(seed)]
    return subprocess.Popen(
        [*lab, *story],
        cwd=_ROOT,
        env=os.environ | clocks.environment(),
        stdout=sys.stderr,
        preexec_fn=linux.die_with_parent,  # noqa: PLW1509  no other thread is here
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
    chosen = parser.parse_args()
    logs = {seed: (chosen.logs / f"seed-{seed}").absolute() for seed in chosen.seed}
    size = chosen.managers, chosen.workers
    runs = [
        begin(chosen.minutes * 60, seed, *size, folder, kernel=chosen.kernel) for seed, folder in logs.items()
    ]
    statuses = [each.wait() for each in runs]
    for seed, folder in logs.items():
        figures = folder / FIGURES
        for told in figures.read_text().splitlines() if figures.exists() else ():
            print(json.dumps({"seed": seed} | json.loads(told)))
    sys.exit(max(statuses))


if __name__ == "__main__":
    main()
