"""Whether this manager takes a command, or a change of the managers, now: it leads, and the disks have room.

A manager without room still votes, follows and answers reads; entries it does not take are sent to it again.
A leader has to store first, so one without room hands over, but only to a manager that has just said that it
has some, and if a majority has: where most are full, leadership does not wander, and whoever leads refuses
what could not be agreed on.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog

from swarmnet.core.errors import FailedPrecondition, NotLeader, ResourceExhausted, SwarmnetError
from swarmnet.manager.raft.entries import CHANGE_BYTES, Entry, change_of
from swarmnet.manager.raft.handover import Handover
from swarmnet.manager.raft.library import Consensus
from swarmnet.manager.raft.storage.journal import Journal

log = structlog.get_logger()

_HEARD_S: Final = 1.0
"""What a manager said counts for some heartbeats."""
_AGAIN_S: Final = 5.0
"""A leader does not try to hand over more often."""
_SMALL_BYTES: Final = 64 * 1024
_OFFER_AGAIN_S: Final = 1.0
"""More than a little is offered to a full manager no more often: it may still have room for some of it."""


class Acceptance:
    """Whatever is taken has its room on the disk. `now`: seconds of a monotonic clock."""

    def __init__(self, raft: Consensus, journal: Journal, handover: Handover, disk_space: DiskSpace) -> None:
        self._raft = raft
        self._journal = journal
        self._handover = handover
        self._disk_space = disk_space

    def of_command(self, size_bytes: int, now: float) -> SwarmnetError | None:
        """Why a command of that size is refused; None if it is taken."""
        return self._lead_refusal(now) or self._room_refusal(size_bytes, self._raft.peers, now)

    def of_change(self, now: float) -> SwarmnetError | None:
        """Why a change of the managers is refused; None if it is taken.

        Nobody else's disk can stand against it: without a full manager there may be a majority again.
        """
        return self._lead_refusal(now) or self._change_refusal() or self._room_refusal(CHANGE_BYTES, (), now)

    def _lead_refusal(self, now: float) -> SwarmnetError | None:
        if not self._raft.leads:
            return NotLeader("this manager does not lead", hint="Ask the manager that leads.")
        if self._handover.goes_on(now):
            return NotLeader("this manager is handing over its lead", hint="Ask again in a moment.")
        return None

    def _change_refusal(self) -> SwarmnetError | None:
        """Raft allows one change at a time; the library does not look."""
        if any(change_of(entry) for entry in self._journal.after(self._raft.commit_index)):
            return FailedPrecondition("another manager is just joining or leaving", hint="Try again shortly.")
        return None

    def _room_refusal(self, size_bytes: int, voters: Collection[str], now: float) -> SwarmnetError | None:
        """No room to store that many bytes: whoever has some is to lead."""
        refusal = self._disk_space.claim(self._journal, size_bytes, voters)
        if refusal and (successor := self._disk_space.successor(self._raft.peers, now)) is not None:
            self._handover.begin(successor, now)
        return refusal


@dataclass(slots=True)
class DiskSpace:
    """`now`: seconds of a monotonic clock. `refusing`: the last command found no room."""

    refusing: bool = False
    _full: dict[str, bool] = field(default_factory=dict)
    _heard_at: dict[str, float] = field(default_factory=dict)
    _hand_over_at: float = 0.0
    _offer_at: dict[str, float] = field(default_factory=dict)

    def heard(self, node_id: str, now: float, *, full: bool) -> None:
        self._full[node_id], self._heard_at[node_id] = full, now

    def is_full(self, node_id: str) -> bool:
        """Whether that is the last that was heard of it."""
        return self._full.get(node_id, False)

    def takes(self, node_id: str, entries: Sequence[Entry], now: float) -> bool:
        """Whether to send these entries to that manager now, or only that there are some."""
        if not self.is_full(node_id) or sum(len(each[0]) for each in entries) <= _SMALL_BYTES:
            return True
        if now < self._offer_at.get(node_id, 0.0):
            return False
        self._offer_at[node_id] = now + _OFFER_AGAIN_S
        return True

    def claim(self, journal: Journal, size_bytes: int, voters: Collection[str]) -> SwarmnetError | None:
        """Take the room for that many bytes of entries, or say why there is none: here, or with so many of
        `voters`, the other members, that it could not be agreed on."""
        try:
            journal.claim(size_bytes)
            self._check_majority(voters)
        except ResourceExhausted as error:
            if not self.refusing:
                log.error("no room for new entries", error=error.message)  # noqa: TRY400
            self.refusing = True
            return error
        self.refusing = False
        return None

    def successor(self, peers: Collection[str], now: float) -> str | None:
        """Who is to lead instead of this manager, which is full; None when that helps nobody, or was tried a
        moment ago."""
        if now < self._hand_over_at or _too_many(1 + sum(map(self.is_full, peers)), peers):
            return None
        able = [
            peer
            for peer in peers
            if not self.is_full(peer) and now - self._heard_at.get(peer, 0.0) <= _HEARD_S
        ]
        if not able:
            return None
        self._hand_over_at = now + _AGAIN_S
        return min(able)

    def _check_majority(self, voters: Collection[str]) -> None:
        full = sorted(filter(self.is_full, voters))
        if _too_many(len(full), voters):
            raise ResourceExhausted(
                f"the disks of too many managers are full: {', '.join(full)}",
                hint="Free space in their state directories: writing goes on by itself. Nothing is lost.",
            )


def _too_many(full: int, peers: Collection[str]) -> bool:
    """Whether no majority of this manager and its peers is left without the full ones."""
    return 2 * full > len(peers)
