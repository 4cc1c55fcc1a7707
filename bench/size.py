"""Swarms of hundreds of workers, and of ten times the usual size: what fails, waits or slows down in them.

    python -m bench.size [--only ROW] [--tenth]

Three real managers with their journals on this disk, and workers that are real mutual-TLS streams of other
processes (size_workers.py). A swarm is filled by a backup that is made up (size_state.py) and restored. Each
figure is one JSON line. What did not come to pass is told as how long it was
waited for. All of it shares this machine: where processors are few, the workers slow the managers down.
"""

from __future__ import annotations

import asyncio
import signal
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench import size_answers, size_changes, size_failures
from bench.keys import ROOT
from bench.report import Report, new_parser, reporting
from bench.size_swarm import Swarms

ROWS: Final[Mapping[str, Callable[[Report, Swarms], Awaitable[None]]]] = {
    "leader": size_failures.leader_dies,
    "restart": size_failures.managers_restart,
    "loop": size_changes.loop_held_up,
    "growth": size_changes.growth,
    "encryption": size_answers.encryption,
    "outage": size_failures.leader_and_workers_die,
}
"""The outage comes last: it kills the workers, and a smoke run has one swarm for all rows."""
_LONGEST_S: Final = 1200.0
"""Of one row: what takes longer hangs."""


async def measure(report: Report, rows: list[str], *, tenth: bool) -> None:
    """Ended by SIGTERM as by Ctrl-C: with all processes gone."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    (ROOT / "out").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "out", prefix="bench-size-") as folder:
        async with AsyncExitStack() as cleanup:
            swarms = Swarms(report, Path(folder), cleanup, tenth=tenth)
            for name in rows:
                async with asyncio.timeout(_LONGEST_S):
                    await ROWS[name](report, swarms)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=tuple(ROWS), help="one row")
    parser.add_argument(
        "--tenth", action="store_true", help="of all sizes, to try this out: ok means nothing then"
    )
    chosen = parser.parse_args()
    with reporting("size", smoke=chosen.smoke) as report:
        asyncio.run(measure(report, [chosen.only] if chosen.only else list(ROWS), tenth=chosen.tenth))


if __name__ == "__main__":
    main()
