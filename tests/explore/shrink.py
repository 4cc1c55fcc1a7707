"""Shortening of a failing plan. Each replay takes a lab, so the largest cuts are tried first."""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.explore.model.state import CONTAINERS, JOBS, NETWORKS, SERVICES
from tests.explore.plan import CHECK, Plan, split


def shrink(
    plan: Plan, evidence: str, replay: Callable[[Plan], Plan | None], has_time: Callable[[], bool]
) -> Plan:
    """Return the shortest plan that was seen to fail.

    `evidence` is the failure's text. `replay` returns the lines that led to the same failure, or None.
    """
    tried = {plan}
    while has_time():
        candidate = next((each for each in _candidates(plan, evidence) if each not in tried), None)
        if candidate is None:
            break
        tried.add(candidate)
        plan = replay(candidate) or plan
    return plan


def _candidates(plan: Plan, evidence: str) -> Iterator[Plan]:
    for lines in _cuts(list(plan.lines), evidence):
        candidate = replace(plan, lines=(*lines, CHECK)).applicable()
        if 0 < len(candidate.lines) < len(plan.lines):
            yield candidate


def _cuts(lines: list[str], evidence: str) -> Iterator[list[str]]:
    last = max((at + 1 for at, line in enumerate(lines[:-1]) if line == CHECK), default=0)
    merged = [line for line in lines[:last] if line != CHECK and not split(line)[0].is_fault]
    merged += [CHECK, *lines[last:]]
    unnamed = {each for each in (*SERVICES, *JOBS, *CONTAINERS) if not re.search(rf"\b{each}\b", evidence)}
    yield _without(merged, unnamed)
    yield merged
    yield _without(lines, unnamed)
    for name in (*sorted(unnamed), *NETWORKS, *SERVICES, *CONTAINERS):
        yield _without(lines, {name})
    size = max(len(lines) // 4, 1)
    while size:
        for start in range(0, len(lines), size):
            yield lines[:start] + lines[start + size :]
        size //= 2


def _without(lines: list[str], names: set[str]) -> list[str]:
    """Return the lines without the actions on these objects, and without the options that join them."""
    kept = (line.split() for line in lines if names.isdisjoint(line.split()[2:3]))
    joins = re.compile(rf"--network(-add)?=name=({'|'.join(names)})\b")
    return [" ".join(word for word in words if not joins.match(word)) for words in kept]
