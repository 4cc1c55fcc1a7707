"""Runs the demo's steps inside the lab, and prints the measurements.

python -m swarmnet.cli.lab.demo.main
"""

import json
import subprocess
import sys
import time

from swarmnet.cli.lab.control import Lab
from swarmnet.cli.lab.demo.attacks import INJECTION, OUTSIDERS
from swarmnet.cli.lab.demo.screen import Screen
from swarmnet.cli.lab.demo.stage import CheckFailed, Stage
from swarmnet.cli.lab.demo.steps import FALLBACK, POLICY, SETUP, UNDER_STRESS


def main() -> int:
    """Run all steps. Return 0 if every check passed, or else 1."""
    steps = (*SETUP, *OUTSIDERS, *UNDER_STRESS, *INJECTION, POLICY, FALLBACK)
    screen = Screen(len(steps))
    stage = Stage(Lab.load(), screen)
    started = time.monotonic()
    try:
        for step in steps:
            with screen.step(step.title) as facts:
                step.act(stage, facts)
    except (CheckFailed, OSError, subprocess.TimeoutExpired) as failure:
        screen.verdict(f"demo: failed: {failure}", "red")
        return 1
    stage.figure("total_s", time.monotonic() - started)
    screen.verdict("demo: ok", "green")
    print(json.dumps(stage.figures))
    return 0


if __name__ == "__main__":
    sys.exit(main())
