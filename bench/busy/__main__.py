"""Benchmark of a worker whose applications keep about 200,000 conntrack entries.

    python -m bench.busy [--only ROW]... [--tasks N]... [--release RELEASE]

    requests    failed requests in a rolling update on another host, beside 60 busy tasks
    update      the worker's CPU time for the update of an unused service, busy and idle
    restart     the same for its restart
    lookup      the longest lookup under an egress rule during those updates, busy and idle
    rule        the worker's growth for one new egress rule
    stalls      stalled connections at 500 a second, through the mesh and through egress
    logs        the daemons' CPU time to follow a log, and to read it afterwards
    connection  the cost of a new connection on an idle host, beside another release

All labs of a machine share the kernel's hash table, so run nothing else meanwhile.
out/bench-busy has the logs, and bench/README.md the method.
"""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from bench.busy import deploys
from bench.busy.egress_rule import measure_egress_rule
from bench.busy.log_follow import measure_log_follow
from bench.busy.neighbours import Traffic
from bench.busy.new_connection import measure_new_connection
from bench.busy.requests import measure_requests
from bench.busy.scene import USUAL_TASKS, Plan
from bench.busy.stalls import measure_stalls
from bench.previous_release import add_beside, install_release, is_compiled
from bench.report import new_parser, parse, reporting
from tests.faults.hitless.swarm import ExperimentError

_SINGLE_ROWS: Final = {
    "requests": measure_requests,
    "rule": measure_egress_rule,
    "stalls": measure_stalls,
    "logs": measure_log_follow,
}
_ROWS: Final = (*_SINGLE_ROWS, *deploys.ROWS, "connection")
_MAX_TASKS: Final = 240
"""They share a network with the default subnet."""


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=_ROWS, action="append")
    parser.add_argument("--tasks", type=int, action="append", help="for the ratios (default: 20 and 200)")
    parser.add_argument("--rounds", type=int, default=2, help="idle and busy phases for the ratios")
    parser.add_argument("--entries", type=int, default=Traffic().entries)
    parser.add_argument("--release", help="measure this release or commit instead")
    add_beside(parser)
    options = parse(parser, rounds=1, entries=400, beside="")
    sizes = options.tasks or ([2] if options.smoke else [USUAL_TASKS, 10 * USUAL_TASKS])
    if not all(1 <= each <= _MAX_TASKS for each in sizes):
        parser.error(f"--tasks must be between 1 and {_MAX_TASKS}")
    if min(options.rounds, options.entries) < 1:
        parser.error("--rounds and --entries must be at least 1")
    rows = options.only or _ROWS
    program = install_release(options.release, compiled=is_compiled()) if options.release else sys.executable
    with reporting("busy", smoke=options.smoke) as report:
        plan = Plan(report, Path(program).parent, Traffic().scaled_to(options.entries))
        steps: dict[str, Callable[[], None]] = {
            row: partial(measure, plan) for row, measure in _SINGLE_ROWS.items() if row in rows
        }
        for tasks in sizes if set(rows) & set(deploys.ROWS) else ():
            steps[f"deploys-{tasks}"] = partial(deploys.measure_deploys, plan, rows, tasks, options.rounds)
        if "connection" in rows:
            peer = install_release(options.beside).parent if options.beside else None
            steps["connection"] = partial(measure_new_connection, plan, peer, options.beside)
        for name, step in steps.items():
            try:
                step()
            except ExperimentError as error:
                report.fail(f"{name} ended early: {error}")


if __name__ == "__main__":
    main()
