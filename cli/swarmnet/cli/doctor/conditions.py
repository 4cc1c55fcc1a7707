"""Findings from the conditions that workers report."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from swarmnet.api.v1.types_pb2 import CONDITION_KIND_PACKET_LOSS, NodeCondition
from swarmnet.cli.doctor.findings import Finding
from swarmnet.core.network.faults.conditions import describe, packet_loss
from swarmnet.core.network.faults.nat_causes import NatCause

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
    lossy = groups.get((CONDITION_KIND_PACKET_LOSS, 0), [])
    if common := _find_common_host(lossy):
        host, peers = common
        yield Finding(*packet_loss(f"between {host} and {peers} other hosts", host))
        lossy[:] = [each for each in lossy if host not in each[1:3]]
    for _, group in sorted(groups.items()):
        shown = [describe(*each, others=by_host[each[1]]) for each in group[:_SHOWN]]
        if more := len(group) - len(shown):
            rest = f"{more} more like this: see `swarmnet node inspect --pretty NODE`"
            shown[-1] = shown[-1]._replace(message=f"{shown[-1].message} ({rest})")
        yield from (Finding(*each) for each in shown)


def _find_common_host(paths: Iterable[_Reported]) -> tuple[str, int] | None:
    """Return the host that has more peers on these paths than any other, and their number."""
    pairs = {frozenset((host, peer or about.peer_address)) for about, host, peer, _ in paths}
    top = Counter(host for pair in pairs for host in pair).most_common(2)
    return top[0] if top and top[0][1] > top[-1][1] else None
