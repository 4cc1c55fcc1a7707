"""Run disaster recovery drills in labs, with the commands that an operator would use.

    make drills ARGS="--only lost-majority"

Prints one JSON object per drill:

    writable_s  seconds from the first recovery step until the swarm accepts a change
    tasks_s     seconds until all tasks run and reach each other
    replaced    tasks that were replaced
    lost        acknowledged changes that were lost
    twice       tasks that run twice

The exit status is 1 if any drill fails.
"""

import argparse
import shutil
import sys
import traceback
from pathlib import Path

from tests.faults.drills.disasters import DRILLS
from tests.faults.drills.stage import as_line

from swarmnet.cli.lab.kernel import has_esp


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=DRILLS, action="append", metavar="DRILL", help=", ".join(DRILLS))
    parser.add_argument(
        "--encrypted", action="store_true", help="Use encrypted networks. Needs a kernel with ESP."
    )
    parser.add_argument("--logs", type=Path, default=Path("out/drills"))
    arguments = parser.parse_args()
    if arguments.encrypted and not has_esp():
        parser.error("this kernel has no ESP: run the drills with `swarmnet lab kernel -- COMMAND`")
    network = "encrypted" if arguments.encrypted else "plain"
    failed = False
    for name in arguments.only or DRILLS:
        logs = (arguments.logs / network / name).absolute()
        shutil.rmtree(logs, ignore_errors=True)
        try:
            outcome = DRILLS[name](logs, encrypted=arguments.encrypted)
        except Exception:
            traceback.print_exc()
            failed = True
            continue
        print(as_line(name, network, outcome), flush=True)
        failed |= bool(outcome.lost or outcome.twice)
    sys.exit(failed)


if __name__ == "__main__":
    main()
