"""Runs managers under random faults, in a lab on this kernel.

    make chaos-raft MINUTES=10 SEED=1

Prints progress, and finally one JSON object with the results. The exit status is 1 if an invariant was
violated: check the logs, and run the same seed again.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

_SWARMNET: Final = str(Path(sys.executable).with_name("swarmnet"))


def chaos(seconds: float, seed: int, managers: int, logs: Path, min_timeout_s: float = 0.0) -> dict[str, Any]:
    """Run one experiment and return its summary. `violations` lists the invariants that failed."""
    lab = [_SWARMNET, "lab", "run", "--kernel", "host", "--managers", "0", "--workers", "0"]
    lab += [part for number in range(managers) for part in ("--host", f"m{number + 1}")]
    program = [
        sys.executable,
        "-m",
        "tests.faults.chaos.experiment",
        str(seconds),
        str(seed),
        str(min_timeout_s),
    ]
    logs.mkdir(parents=True, exist_ok=True)
    summary = logs / "summary.json"
    summary.unlink(missing_ok=True)
    subprocess.run([*lab, "--logs", str(logs), "--", *program], check=False)
    if not summary.exists():
        return {"seed": seed, "faults": 0, "violations": [f"the run was aborted: see {logs}"]}
    return dict(json.loads(summary.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--managers", type=int, choices=(3, 5), default=3)
    parser.add_argument("--logs", type=Path, default=Path("out/chaos-raft"))
    arguments = parser.parse_args()
    logs = (arguments.logs / f"seed-{arguments.seed}").absolute()
    figures = chaos(arguments.minutes * 60, arguments.seed, arguments.managers, logs)
    print(json.dumps(figures))
    sys.exit(1 if figures["violations"] else 0)


if __name__ == "__main__":
    main()
