"""A worker's data path that is there to be killed: one child per step applies it and then pauses.

Reads one line of JSON per step (`Step.to_json`) from standard input. Writes one line when the child starts
(its PID), one when it has applied the step (its errors) and one when it has died. Children are forked so that
they spend no time on imports.
"""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from tests.faults.kills.steps import Step

from swarmnet.host.system import libc
from swarmnet.worker.network.datapath.datapath import Datapath


def main() -> None:
    root = Path(sys.argv[1])
    # Send the log to stderr: a log line cut short by a kill would corrupt the next reply.
    out = os.dup(1)
    os.dup2(2, 1)
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            asyncio.run(_apply_and_pause(out, root, Step.from_json(json.loads(line))))
            os._exit(1)
        _, status = os.waitpid(child, 0)
        _reply(out, {"died": os.waitstatus_to_exitcode(status)})


async def _apply_and_pause(out: int, root: Path, step: Step) -> None:
    libc.die_with_parent()
    _reply(out, {"pid": os.getpid()})
    datapath = Datapath(root / "run", root / "state", egress_subnets=(), offload=False)
    await datapath.start()
    report = await datapath.apply(step.desired("w1"))
    problems = [each.error for each in report.networks.values() if each.error] + list(
        report.sandboxes.values()
    )
    _reply(out, {"done": problems})
    signal.pause()


def _reply(out: int, message: dict[str, Any]) -> None:
    os.write(out, json.dumps(message).encode() + b"\n")


if __name__ == "__main__":
    main()
