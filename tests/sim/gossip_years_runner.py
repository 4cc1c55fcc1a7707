"""`make sim-years`: count false deaths in a million node-hours of gossip under packet loss.

Seeds are independent, so a long run can be split into parts: `SEEDS=5 FIRST=6`.
"""

import argparse
import gc
import multiprocessing
import os
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tests.sim.gossip_years import Years

_STEP_S: Final = 10.0


class Span(NamedTuple):
    """The parameters of one simulation. `plainly` disables the skipping of quiet time."""

    seed: int
    nodes: int
    loss: float
    node_hours: float
    plainly: bool = False


class Result(NamedTuple):
    """The result of one simulation: the suspicions that live nodes refuted, and the false deaths."""

    span: Span
    node_hours: float
    refutations: int
    deaths: int


def live(span: Span) -> Result:
    gc.disable()
    years = Years(span.seed, span.nodes, span.loss)
    gc.freeze()
    gc.enable()
    while years.node_hours < span.node_hours:
        if span.plainly:
            years.live(_STEP_S)
        else:
            years.skip()
    return Result(span, years.node_hours, years.refutations, years.deaths)


def live_all(spans: Sequence[Span], processes: int | None = None) -> Iterable[Result]:
    """Run the simulations on all cores. A result does not depend on the process that runs it."""
    with multiprocessing.get_context("spawn").Pool(processes or os.cpu_count(), maxtasksperchild=1) as pool:
        yield from pool.imap_unordered(live, spans)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="sim-years")
    parser.add_argument("--nodes", type=int, default=25)
    parser.add_argument("--loss", type=float, default=0.05)
    parser.add_argument("--node-hours", type=float, default=50_000, help="node-hours per seed")
    parser.add_argument("--first", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--plainly", action="store_true", help="do not skip quiet time")
    chosen = parser.parse_args(arguments)
    shape = (chosen.nodes, chosen.loss, chosen.node_hours, chosen.plainly)
    started, results = time.monotonic(), []
    for result in live_all([Span(chosen.first + index, *shape) for index in range(chosen.seeds)]):
        print(f"seed {result.span.seed}: {_summary([result])}", flush=True)
        results.append(result)
    took = time.monotonic() - started
    print(f"{chosen.nodes} nodes, {chosen.loss:.0%} loss: {_summary(results)}; {took:.0f} s real time")
    return 1 if any(result.deaths for result in results) else 0


def _summary(results: Sequence[Result]) -> str:
    hours = sum(result.node_hours for result in results)
    refutations = sum(result.refutations for result in results)
    deaths = sum(result.deaths for result in results)
    return f"{hours:,.0f} node-hours, {refutations} suspicions refuted, {deaths} false deaths"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
