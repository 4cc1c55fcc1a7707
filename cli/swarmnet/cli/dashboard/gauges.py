"""Time series of error counters for the dashboard: the increase between consecutive samples."""

from collections import deque
from collections.abc import Hashable, Mapping
from typing import Final, TypeAlias, TypedDict

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.encryption import dropped_plaintext
from swarmnet.cli.dashboard.snapshot import Snapshot

MAX_SAMPLES: Final = 150
"""Number of samples kept. This covers ten minutes if the nodes respond promptly."""

Counts: TypeAlias = Mapping[str, Mapping[Hashable, int]]
"""Counter values by source, such as a node ID."""


class Gauge(TypedDict):
    """One time series. `grown[i]` is the increase between the samples at `at[i - 1]` and `at[i]`."""

    name: str
    grown: list[int]


class Gauges(TypedDict):
    at: list[float]
    """Unix times of the samples."""
    gauges: list[Gauge]


class History:
    """The recent increases of the dashboard's error counters. A source's first sample is its baseline."""

    def __init__(self) -> None:
        self._at: deque[float] = deque(maxlen=MAX_SAMPLES)
        self._grown: dict[str, deque[int]] = {}
        self._known: dict[tuple[str, str], Mapping[Hashable, int]] = {}

    def add(self, at_s: float, read: Mapping[str, Counts]) -> None:
        """Record one sample of all counters, given by series name."""
        self._at.append(at_s)
        for name, counts in read.items():
            grown = sum(self._growth(name, source, counters) for source, counters in counts.items())
            self._grown.setdefault(name, deque(maxlen=MAX_SAMPLES)).append(grown)

    def _growth(self, name: str, source: str, counters: Mapping[Hashable, int]) -> int:
        """Return the total increase since the source's last sample. Counters that are new started at 0."""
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
    """Return the current error counters by display name.

    SAs are deleted with their counters at a key rotation, so drops after the last sample are missed.
    """
    nodes = [] if snapshot.encryption is None else [n for n in snapshot.encryption.nodes if not n.error]
    sums = {node.node_id: {each.network_id: each.sums for each in node.networks} for node in nodes}
    return {
        "Plaintext, dropped": {node.node_id: {"": dropped_plaintext(node)} for node in nodes},
        "Replayed, dropped": {
            id_: {n: each.replayed for n, each in found.items()} for id_, found in sums.items()
        },
        "Forged, dropped": {
            id_: {n: each.not_authentic for n, each in found.items()} for id_, found in sums.items()
        },
        "Calls refused": {"": {"": refused_calls}},
        "Tasks failed": {"": {task.meta.id: 1 for task in snapshot.tasks if task.state in _FAILED}},
    }
