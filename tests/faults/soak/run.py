"""Run a swarm for a long time under the explorer's actions and faults, and look for leaks.

    make soak MINUTES=60 SEED="1 2 3"

Each seed gets its own lab on the host's kernel, with three managers and five workers, and the labs run in
parallel. Logs to standard error, and prints one JSON object per figure. The exit status is 1 if a check
fails. In the log directory, faults.txt has the failures and journal.txt each step. The first broken invariant
of the explorer ends a run, and `make explore REPLAY=out/soak/seed-1/cycle-1.txt` replays that cycle.

From 10 minutes, a run judges memory and disk usage. It then takes more than MINUTES, because it first fills
the managers' histories, and rests for a minute after each cycle.

`--kernel auto` adds encrypted networks on a kernel without ESP. User-mode-linux has one slow CPU, so such a
run has less load, does not fill the histories, and does not judge memory. Faults and rotations are the same.
"""

import argparse
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.explore.model.state import Setup
from tests.explore.plan import Plan
from tests.explore.run import prepare_lab, setup_for
from tests.faults.soak.experiment import FIGURES

from swarmnet.cli.lab.kernel import Kernel, has_esp
from swarmnet.host.system import libc

_ROOT: Final = Path(__file__).parents[3]


def begin(
    seconds: float, seed: int, setup: Setup, logs: Path, *, light: bool = False
) -> subprocess.Popen[bytes]:
    """Start a soak run in a new lab. The run writes its figures to `logs`/figures.jsonl."""
    logs.mkdir(parents=True, exist_ok=True)
    for old in logs.glob("*.*"):
        old.unlink()
    command = [sys.executable, "-m", "tests.faults.soak.experiment", str(logs), str(seconds), str(seed)]
    command += [str(Plan(setup, ())).strip(), *["--light"] * light]
    return subprocess.Popen(
        [*prepare_lab(setup, logs), "--", *command],
        cwd=_ROOT,
        stdout=sys.stderr,
        preexec_fn=libc.die_with_parent,  # noqa: PLW1509 - this process has no other threads
    )


def _setup_on(kernel: Kernel) -> Setup:
    if kernel == "host":
        return Setup(esp=has_esp(), soak=True)
    return replace(setup_for(managers=3, esp=True, wanted=kernel), soak=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, nargs="+", default=[1])
    parser.add_argument("--managers", type=int, choices=range(1, 10), default=3)
    parser.add_argument("--workers", type=int, choices=range(3, 10), default=5)
    parser.add_argument("--kernel", choices=("host", "auto", "uml", "qemu"), default="host")
    parser.add_argument("--logs", type=Path, default=Path("out/soak"))
    arguments = parser.parse_args()
    logs = {seed: (arguments.logs / f"seed-{seed}").absolute() for seed in arguments.seed}
    setup = replace(_setup_on(arguments.kernel), managers=arguments.managers, worker_count=arguments.workers)
    light = arguments.kernel != "host"
    runs = [begin(arguments.minutes * 60, seed, setup, folder, light=light) for seed, folder in logs.items()]
    statuses = [each.wait() for each in runs]
    for seed, folder in logs.items():
        figures = folder / FIGURES
        for figure in figures.read_text().splitlines() if figures.exists() else ():
            print(json.dumps({"seed": seed} | json.loads(figure)))
    sys.exit(max(statuses))


if __name__ == "__main__":
    main()
