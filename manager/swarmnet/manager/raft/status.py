"""Raft's status and metrics, for operators and Prometheus."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.storage.journal import Journal

BOUNDS_S: Final = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
"""The buckets' upper bounds, from the sync time of a fast disk to the proposal timeout."""


class DiskFault(Enum):
    """The reason why a manager's disk takes no writes. A full one still takes those that free space."""

    STALLED = "stalled"
    READ_ONLY = "read-only"
    FULL = "full"


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """Raft's state after one engine step. `last_index` and `last_term` may refer to an uncommitted entry.

    `matched` has each follower's match index, and is empty except on the leader. `snapshot_index` is 0 if
    there is no snapshot.
    """

    term: int
    leads: bool
    leader_id: str | None
    commit_index: int
    applied_index: int
    last_index: int
    last_term: int
    journal_entries: int
    snapshot_index: int
    matched: Mapping[str, int]
    disk_fault: DiskFault | None = None


def status_of(raft: Consensus, journal: Journal, snapshot_index: int) -> RaftStatus:
    """Return the current Raft status. Call this on the Raft thread."""
    return RaftStatus(
        term=raft.term,
        leads=raft.leads,
        leader_id=raft.leader_id,
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
        last_index=journal.last.index,
        last_term=journal.last.term,
        journal_entries=len(journal.entries),
        snapshot_index=snapshot_index,
        matched=raft.matched() if raft.leads else {},
        disk_fault=DiskFault.FULL if journal.full else None,
    )


class Histogram:
    """A histogram of durations in seconds. The last of `counts` is the overflow bucket."""

    __slots__ = ("bounds_s", "counts", "sum_s")

    def __init__(self, bounds_s: Sequence[float] = BOUNDS_S) -> None:
        self.bounds_s = tuple(bounds_s)
        self.counts = [0] * (len(bounds_s) + 1)
        self.sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        self.counts[bisect_left(self.bounds_s, duration_s)] += 1
        self.sum_s += duration_s


@dataclass(slots=True)
class RaftMetrics:
    """Raft's counters and histograms since this manager started.

    `commits`: the time from a proposal on this leader until it was applied here. `syncs`: the time to
    encrypt, write and sync the journal. `elections`: campaigns by this manager. `failed`: proposals that were
    rejected or did not commit.

    The Raft thread writes and any thread reads, without locks. A reader may briefly see an observation in one
    field but not yet in another.
    """

    commits: Histogram = field(default_factory=Histogram)
    syncs: Histogram = field(default_factory=Histogram)
    elections: int = 0
    leader_changes: int = 0
    failed: int = 0
