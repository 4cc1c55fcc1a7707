"""Findings from the conditions that workers report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from swarmnet.api.v1.types_pb2 import NodeCondition
from swarmnet.cli.doctor.findings import Finding
from swarmnet.core.network.conditions import describe
from swarmnet.core.network.nat_causes import NatCause

_Reported = tuple[NodeCondition, str, str, NatCause | None]
_SHOWN: Final = 2
"""The number of similar conditions to show: enough for both directions between two hosts."""


def condition_findings(conditions: Iterable[_Reported]) -> Iterator[Finding]:
    """Yield a finding for each (condition, host, peer, NAT), and only a count for many similar ones."""
    groups: dict[tuple[int, int], list[_Reported]] = {}
    by_host: dict[str, list[NodeCondition]] = {}
    for each in sorted(conditions, key=lambda each: each[1:3]):
        groups.setdefault((each[0].kind, each[0].transport), []).append(each)
        by_host.setdefault(each[1], []).append(each[0])
    for _, group in sorted(groups.items()):
        shown = [describe(*each, others=by_host[each[1]]) for each in group[:_SHOWN]]
        if more := len(group) - len(shown):
            rest = f"{more} more like this: see `swarmnet node inspect --pretty NODE`"
            shown[-1] = shown[-1]._replace(message=f"{shown[-1].message} ({rest})")
        yield from (Finding(*each) for each in shown)
