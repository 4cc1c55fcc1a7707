"""Shared benchmark support: figures as JSON lines, targets, the exit status, and `--smoke`."""

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

NO_PEER: Final[Sequence[float]] = ()
_SMOKE_WAIT_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Target:
    """A bound for one number of a figure: its `median` or `max`, or the `ratio`."""

    bound: float
    of: str = "median"
    at_least: bool = False

    def met(self, figure: dict[str, Any]) -> bool:
        """Compare the figure with the bound. A ratio that could not be computed is a miss."""
        number = figure.get(self.of)
        if number is None:
            return False
        return bool(number >= self.bound if self.at_least else number <= self.bound)

    def describe(self) -> str:
        return f"{self.of} at {'least' if self.at_least else 'most'}"


def line(
    bench: str,
    case: str,
    unit: str,
    values: Sequence[float],
    target: Target | float | None,
    *,
    peer: Sequence[float] = NO_PEER,
    peer_name: str = "",
    in_turns: bool = False,
) -> str:
    """Format one figure as JSON, with the values of a `peer` (a baseline measured in the same run).

    `ratio` is the ratio of the medians. If the two were measured alternately (`in_turns`), it is the median
    of the pairwise ratios, which cancels changes in the machine's speed.

    `target` is an upper bound for the median, or any Target, and `ok` reports whether it is met. Both are
    null without a target. `reach` and `reach_is` repeat `target` and `target_is` under their original names.
    """
    figure: dict[str, Any] = {"bench": bench, "case": case, "unit": unit, "n": len(values)}
    figure |= {"min": min(values), "median": median(values), "max": max(values)}
    if peer:
        figure |= {"peer_name": peer_name, "peer_n": len(peer)}
        figure |= {"peer": median(peer), "peer_min": min(peer), "peer_max": max(peer)}
        pairs = list(zip(values, peer, strict=True)) if in_turns else [(figure["median"], figure["peer"])]
        computable = all(other for _, other in pairs)
        figure["ratio"] = median(ours / other for ours, other in pairs) if computable else None
    figure |= _verdict(figure, Target(target) if isinstance(target, int | float) else target)
    return json.dumps(
        {key: round(each, 4) if isinstance(each, float) else each for key, each in figure.items()}
    )


def _verdict(figure: dict[str, Any], target: Target | None) -> dict[str, Any]:
    if target is None:
        return {"target": None, "reach": None, "ok": None}
    bound, kind = target.bound, target.describe()
    return {"target": bound, "target_is": kind, "reach": bound, "reach_is": kind, "ok": target.met(figure)}


class Report:
    """The output of one benchmark run. A smoke run judges no figure: its `ok` is always null."""

    def __init__(self, bench: str, *, smoke: bool) -> None:
        self.smoke = smoke
        self.failures: list[str] = []
        self._bench = bench

    def figure(
        self,
        case: str,
        unit: str,
        values: Sequence[float],
        target: Target | float | None = None,
        *,
        extra: Mapping[str, float] | None = None,
        **comparison: Any,
    ) -> None:
        """Print one figure, with the `extra` fields. `comparison` holds the keyword arguments of `line`."""
        figure = json.loads(line(self._bench, case, unit, values, target, **comparison))
        if self.smoke:
            figure["ok"] = None
        elif figure["ok"] is False:
            self.fail(f"missed the target ({figure['target_is']} {figure['target']}): {case} ({unit})")
        print(json.dumps({**figure, **(extra or {})}), flush=True)

    def fail(self, reason: str) -> None:
        """Record a failure, also in a smoke run. The remaining cases still run."""
        self.failures.append(reason)

    def wait_s(self, seconds: float) -> float:
        """Return the length of a pause or an observation window, which a smoke run cuts short."""
        return min(seconds, _SMOKE_WAIT_S) if self.smoke else seconds


@contextmanager
def reporting(bench: str, *, smoke: bool) -> Iterator[Report]:
    """Yield a report. Afterwards exit with status 1 if it has failures, listed on standard error."""
    report = Report(bench, smoke=smoke)
    yield report
    if report.failures:
        sys.exit("\n".join(f"{bench}: {each}" for each in report.failures))


def new_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a benchmark's argument parser, which already has `--smoke`."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--smoke", action="store_true", help="run at tiny sizes and check no target")
    return parser


def parse(parser: argparse.ArgumentParser, **smoke_defaults: object) -> argparse.Namespace:
    """Parse the command line. With `--smoke`, options that are not given take these defaults."""
    if parser.parse_args().smoke:
        parser.set_defaults(**smoke_defaults)
    return parser.parse_args()
