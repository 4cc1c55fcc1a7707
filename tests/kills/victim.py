"""A worker's data path that dies: a child for each wish, which carries it out and then waits for its end.

Reads one line of JSON for each wish (`Wish.told`) on standard input, and writes one when the child begins
(its process id), when it has done it (with the errors that it reports) and when it is dead. Forked, a child
needs no time for imports.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from tests.kills.wish import Wish

from swarmnet.cli.lab import linux
from swarmnet.worker.network.datapath.datapath import Datapath


def main() -> None:
    root = Path(sys.argv[1])
    # The log goes elsewhere: a line of it that a kill cuts short would swallow the word of that death.
    out = os.dup(1)
    os.dup2(2, 1)
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            asyncio.run(_live(out, root, Wish.of(json.loads(line))))
            os._exit(1)
        _, status = os.waitpid(child, 0)
        _say(out, {"died": os.waitstatus_to_exitcode(status)})


async def _live(out: int, root: Path, wish: Wish) -> None:
    linux.die_with_parent()
    _say(out, {"pid": os.getpid()})
    datapath = Datapath(root / "run", root / "state")
    await datapath.start()
    told = await datapath.apply(wish.desired("w1"))
    problems = [each.error for each in told.networks.values() if each.error] + list(told.sandboxes.values())
    _say(out, {"done": problems})
    signal.pause()


def _say(out: int, what: dict[str, Any]) -> None:
    os.write(out, json.dumps(what).encode() + b"\n")


if __name__ == "__main__":
    main()
