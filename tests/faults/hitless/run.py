"""Rotate keys under streams of datagrams, and check that no datagram is lost.

    make hitless ROTATIONS=1000 SEED=1

Logs to standard error, and prints one JSON object per figure. The exit status is 1 if a check fails. During
the run, figures are appended to figures.jsonl in the log directory.
"""

import argparse
import subprocess
import sys
from pathlib import Path
from typing import Final

from tests.faults.hitless.workload import ATTACKER

from swarmnet.host.system import libc

_SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))
FIGURES: Final = "figures.jsonl"
_ROOT: Final = Path(__file__).parents[3]


def hitless(
    rotations: int,
    faulty: int,
    seed: int,
    workers: int,
    logs: Path,
    *,
    kernel: str = "auto",
    scale: str = "long",
) -> int:
    """Run the experiment in a new lab and return its exit status. Figures go to `logs`/figures.jsonl."""
    logs.mkdir(parents=True, exist_ok=True)
    figures = logs / FIGURES
    figures.unlink(missing_ok=True)
    lab = [_SWARMNET, "lab", "run", "--kernel", kernel, "--managers", "3", "--workers", str(workers)]
    lab += ["--host", ATTACKER, "--logs", str(logs), "--"]
    experiment = [sys.executable, "-m", "tests.faults.hitless.experiment", str(figures)]
    experiment += [str(rotations), str(faulty), str(seed), scale]
    return subprocess.run(
        [*lab, *experiment],
        cwd=_ROOT,
        stdout=sys.stderr,
        check=False,
        preexec_fn=libc.die_with_parent,
    ).returncode


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rotations", type=int, default=1000)
    parser.add_argument("--faulty", type=int, help="rotations to run under faults (default: one in 20)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--workers", type=int, default=10)
    parser.add_argument("--logs", type=Path, default=Path("out/hitless"))
    arguments = parser.parse_args()
    faulty = arguments.rotations // 20 if arguments.faulty is None else arguments.faulty
    logs = (arguments.logs / f"seed-{arguments.seed}").absolute()
    status = hitless(arguments.rotations, faulty, arguments.seed, arguments.workers, logs)
    figures = logs / FIGURES
    print(figures.read_text() if figures.exists() else "", end="")
    sys.exit(status)


if __name__ == "__main__":
    main()
