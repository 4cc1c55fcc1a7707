"""What goes wrong, over time: by how much counters grew from one reading to the next."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Mapping
from typing import Final, TypeAlias, TypedDict

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.encryption import dropped_plaintext
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.core.network.tunnel_totals import sums_in

KEPT: Final = 150
"""The number of samples that are kept: ten minutes, where the nodes answer at once."""

Counts: TypeAlias = Mapping[str, Mapping[Hashable, int]]
"""The counters of each source, such as a node."""


class Gauge(TypedDict):
    """`grown` is as long as the gauges' `at`: how much the gauge grew between that moment and the one
    before."""

    name: str
    grown: list[int]


class Gauges(TypedDict):
    at: list[float]
    """Seconds since 1970."""
    gauges: list[Gauge]


class History:
    """The growth of all gauges. What a source had counted when it was first read does not count."""

    def __init__(self) -> None:
        self._at: deque[float] = deque(maxlen=KEPT)
        self._grown: dict[str, deque[int]] = {}
        self._known: dict[tuple[str, str], Mapping[Hashable, int]] = {}

    def add(self, at_s: float, read: Mapping[str, Counts]) -> None:
        """Adds one reading of all gauges, by their names."""
        self._at.append(at_s)
        for name, counts in read.items():
            grown = sum(self._growth(name, source, counters) for source, counters in counts.items())
            self._grown.setdefault(name, deque(maxlen=KEPT)).append(grown)

    def _growth(self, name: str, source: str, counters: Mapping[Hashable, int]) -> int:
        """A counter goes with what it counts, and a new one began at 0."""
        known = self._known.get((name, source))
        self._known[name, source] = counters
        if known is None:
            return 0
        return sum(max(value - known.get(key, 0), 0) for key, value in counters.items())

    def gauges(self) -> Gauges:
        return {
            "at": list(self._at),
            "gauges": [{"name": name, "grown": list(grown)} for name, grown in self._grown.items()],
        }


_FAILED: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED, types.TASK_STATE_ORPHANED)


def read(snapshot: Snapshot, refused_calls: int) -> Mapping[str, Counts]:
    """The counters by the names that people read. When a key is replaced, SAs go with their counts: what they
    dropped after the last reading is not seen."""
    nodes = [] if snapshot.encryption is None else [n for n in snapshot.encryption.nodes if not n.error]
    sums = {node.node_id: {each.network_id: sums_in(each) for each in node.networks} for node in nodes}
    return {
        "In clear, dropped": {node.node_id: {"": dropped_plaintext(node)} for node in nodes},
        "Replayed, dropped": {
            id_: {n: each.replayed for n, each in found.items()} for id_, found in sums.items()
        },
        "Forged, dropped": {
            id_: {n: each.not_authentic for n, each in found.items()} for id_, found in sums.items()
        },
        "Calls refused": {"": {"": refused_calls}},
        "Tasks failed": {"": {task.meta.id: 1 for task in snapshot.tasks if task.state in _FAILED}},
    }
