"""Benchmark of failures and latency in swarms with hundreds of workers and ten times the usual objects.

    python -m bench.size [--only ROW] [--tenth]

Three real managers keep their Raft logs on this disk. The workers are simulated in other processes
(workers.py) and use real mutual-TLS streams. A swarm is populated by restoring a generated backup
(state.py). An operation that times out counts as its timeout. Everything shares this machine, so with
few CPUs the workers slow the managers down.
"""

import asyncio
import signal
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench.keys.measure import ROOT
from bench.report import Report, new_parser, reporting
from bench.size import changes as size_changes
from bench.size import failures as size_failures
from bench.size import responses as size_responses
from bench.size.swarm import Swarms

ROWS: Final[Mapping[str, Callable[[Report, Swarms], Awaitable[None]]]] = {
    "leader": size_failures.leader_dies,
    "restart": size_failures.managers_restart,
    "loop": size_changes.loop_held_up,
    "growth": size_changes.growth,
    "encryption": size_responses.encryption,
    "outage": size_failures.leader_and_workers_die,
}
"""The outage comes last: it kills the workers, and a smoke run has one swarm for all rows."""
_ROW_TIMEOUT_S: Final = 1200.0
"""The timeout of one row."""


async def measure(report: Report, rows: list[str], *, tenth: bool) -> None:
    """Run the rows. SIGTERM, like Ctrl-C, cancels the run and stops all processes."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    (ROOT / "out").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "out", prefix="bench-size-") as folder:
        async with AsyncExitStack() as cleanup:
            swarms = Swarms(report, Path(folder), cleanup, tenth=tenth)
            for name in rows:
                async with asyncio.timeout(_ROW_TIMEOUT_S):
                    await ROWS[name](report, swarms)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=tuple(ROWS), help="run only this row")
    parser.add_argument(
        "--tenth", action="store_true", help="use a tenth of every size; `ok` is then meaningless"
    )
    options = parser.parse_args()
    with reporting("size", smoke=options.smoke) as report:
        asyncio.run(measure(report, [options.only] if options.only else list(ROWS), tenth=options.tenth))


if __name__ == "__main__":
    main()
