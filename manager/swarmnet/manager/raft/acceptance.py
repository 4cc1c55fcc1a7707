"""Admission control for proposals: this manager must be the leader, and enough disks must have free space.

A manager with a full disk still votes, follows and serves reads; entries that it cannot store are resent. A
leader must store entries first, so a full leader transfers leadership, but only to a manager that recently
reported free space, and only if a majority has space. If most disks are full, the leader stays and rejects
proposals that could not commit.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog

from swarmnet.core.errors import Cause, FailedPrecondition, NotLeader, ResourceExhausted, SwarmnetError
from swarmnet.manager.raft.entries import CHANGE_BYTES, Entry, change_of
from swarmnet.manager.raft.handover import Handover
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.segments import Priority

log = structlog.get_logger()

_REPORT_VALID_S: Final = 1.0
"""The lifetime of a follower's disk report: a few heartbeats."""
_TRANSFER_INTERVAL_S: Final = 5.0
"""The minimum interval between leadership transfers caused by a full disk."""
_SMALL_BYTES: Final = 64 * 1024
_RESEND_INTERVAL_S: Final = 1.0
"""The minimum interval between large appends to a full follower, which may still have space for some."""


class Acceptance:
    """Admits proposals on the leader and reserves journal space for them. Times are monotonic seconds."""

    def __init__(self, raft: Consensus, journal: Journal, handover: Handover, disk_space: DiskSpace) -> None:
        self._raft = raft
        self._journal = journal
        self._handover = handover
        self._disk_space = disk_space

    def check_command(self, size_bytes: int, now: float, priority: Priority) -> SwarmnetError | None:
        """Return the error that rejects a command of this size, or reserve its space and return None."""
        return self._check_leadership(now) or self._reserve_space(size_bytes, self._raft.peers, now, priority)

    def check_change(self, now: float) -> SwarmnetError | None:
        """Return the error that rejects a membership change, or reserve its space and return None.

        Followers' full disks are ignored, because removing a full manager may restore a quorum.
        """
        return (
            self._check_leadership(now)
            or self._check_no_pending_change()
            or self._reserve_space(CHANGE_BYTES, (), now, Priority.ORDINARY)
        )

    def _check_leadership(self, now: float) -> SwarmnetError | None:
        if not self._raft.leads:
            return NotLeader("this manager is not the leader", hint="Send the request to the leader.")
        if self._handover.in_progress(now):
            return NotLeader("this manager is transferring its leadership", hint="Try again in a moment.")
        return None

    def _check_no_pending_change(self) -> SwarmnetError | None:
        """Reject a membership change while another is uncommitted. Raft requires this; pysyncobj does not
        check.
        """
        if any(change_of(entry) for entry in self._journal.after(self._raft.commit_index)):
            return FailedPrecondition(
                "another manager is joining or leaving", hint="Try again shortly."
            ).with_details(cause=Cause.MEMBERSHIP_BUSY)
        return None

    def _reserve_space(
        self, size_bytes: int, voters: Collection[str], now: float, priority: Priority
    ) -> SwarmnetError | None:
        """Reserve disk space. On failure return the error, and transfer leadership if that would help."""
        refusal = self._disk_space.claim(self._journal, size_bytes, voters, priority)
        if refusal and (successor := self._disk_space.successor(self._raft.peers, now)) is not None:
            self._handover.begin(successor, now)
        return refusal


@dataclass(slots=True)
class DiskSpace:
    """Tracks which followers have full disks. `refusing` is True if the last ordinary proposal failed."""

    refusing: bool = False
    _full: dict[str, bool] = field(default_factory=dict)
    _reported_at: dict[str, float] = field(default_factory=dict)
    _hand_over_at: float = 0.0
    _resend_at: dict[str, float] = field(default_factory=dict)

    def record_report(self, node_id: str, now: float, *, full: bool) -> None:
        self._full[node_id], self._reported_at[node_id] = full, now

    def is_full(self, node_id: str) -> bool:
        """Report whether the follower's last reply said that its disk is full."""
        return self._full.get(node_id, False)

    def should_send(self, node_id: str, entries: Sequence[Entry], now: float) -> bool:
        """Report whether to send these entries now. Large appends to a full follower are rate-limited."""
        if not self.is_full(node_id) or sum(len(each[0]) for each in entries) <= _SMALL_BYTES:
            return True
        if now < self._resend_at.get(node_id, 0.0):
            return False
        self._resend_at[node_id] = now + _RESEND_INTERVAL_S
        return True

    def claim(
        self, journal: Journal, size_bytes: int, voters: Collection[str], priority: Priority
    ) -> SwarmnetError | None:
        """Reserve journal space for new entries and return None, or return ResourceExhausted.

        It fails if the local disk is full, or if too many of `voters` (the other members) are full for a
        quorum.
        """
        try:
            journal.claim(size_bytes, priority)
            self._check_majority(voters)
        except ResourceExhausted as error:
            if not self.refusing:
                log.error("no disk space for new Raft entries", error=error.message)  # noqa: TRY400
            self.refusing = True
            return error
        if priority is Priority.ORDINARY:
            self.refusing = False
        return None

    def successor(self, peers: Collection[str], now: float) -> str | None:
        """Return a follower with free space that should take over from this full leader.

        Return None if a transfer would not help or was attempted recently.
        """
        if now < self._hand_over_at or _breaks_quorum(1 + sum(map(self.is_full, peers)), peers):
            return None
        candidates = [
            peer
            for peer in peers
            if not self.is_full(peer) and now - self._reported_at.get(peer, 0.0) <= _REPORT_VALID_S
        ]
        if not candidates:
            return None
        self._hand_over_at = now + _TRANSFER_INTERVAL_S
        return min(candidates)

    def _check_majority(self, voters: Collection[str]) -> None:
        full = sorted(filter(self.is_full, voters))
        if _breaks_quorum(len(full), voters):
            raise ResourceExhausted(
                f"the disks of too many managers are full: {', '.join(full)}",
                hint="Free space in their state directories. Writes resume automatically; no data is lost.",
            )


def _breaks_quorum(full: int, peers: Collection[str]) -> bool:
    """Report whether `full` full disks leave no quorum among this manager and its peers."""
    return 2 * full > len(peers)
