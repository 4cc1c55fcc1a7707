"""Leadership transfer: on an operator's request, before a shutdown, or when the leader's disk is full.

A follower can take over only when it has the whole log, which rarely happens while proposals keep arriving.
So the leader rejects proposals with NotLeader (they are retried on the next leader), sends TimeoutNow once a
follower has caught up, and resumes if none takes over in time.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

import structlog

from swarmnet.core.errors import FailedPrecondition, Unavailable

log = structlog.get_logger()

HANDOVER_S: Final = 1.0
"""The longest time for which the leader rejects proposals during a transfer."""
_RETRY_S: Final = 0.2
"""The TimeoutNow retry interval. A follower that received the message has been elected by then."""
_TRANSFER_S: Final = 1.5
"""The timeout of a requested transfer: HANDOVER_S plus time for an election."""
_STOP_S: Final = 0.5
"""The timeout of a transfer at shutdown. It is short because the others may be stopping too."""


class Handover:
    """The state of the current leadership transfer, on the Raft thread. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.target: str | None = None
        self._until: float | None = None
        self._retry_at = 0.0

    def begin(self, target: str | None, now: float) -> None:
        """Start a transfer to `target`, or to the most up-to-date follower if it is None."""
        self.target, self._until, self._retry_at = target, now + HANDOVER_S, now

    def end(self) -> None:
        self._until = None

    def in_progress(self, now: float) -> bool:
        """Report whether a transfer is in progress, during which proposals are rejected."""
        return self._until is not None and now < self._until

    def is_due(self, now: float) -> bool:
        """Report whether it is time to send TimeoutNow to a follower."""
        return self.in_progress(now) and now >= self._retry_at

    def record_attempt(self, now: float) -> None:
        self._retry_at = now + _RETRY_S


class LeadershipTransfer:
    """Requests a leadership transfer from the engine and waits for the new leader. Event loop only.

    `transfer` takes the target's node ID, or None for the most up-to-date follower.
    """

    def __init__(self, transfer: Callable[[str | None], None], is_connected: Callable[[str], bool]) -> None:
        self._transfer = transfer
        self._is_connected = is_connected
        self._successor: str | None = None
        self._taken_over = asyncio.Event()

    def on_elected(self) -> None:
        """Record that this manager became the Raft leader, so that a transfer waits for a new successor."""
        self._taken_over.clear()

    def on_new_leader(self, node_id: str) -> None:
        """Record that another manager is now the leader."""
        self._successor = node_id
        self._taken_over.set()

    async def transfer_to(self, node_id: str | None, members: Iterable[str]) -> str:
        """Transfer leadership to `node_id`, or to any of `members`, and return the new leader's ID.

        Raise FailedPrecondition if no target is connected and Unavailable on timeout; this manager stays
        leader.
        """
        if not any(map(self._is_connected, members if node_id is None else [node_id])):
            who = "no other manager can" if node_id is None else f"manager {node_id} cannot"
            raise FailedPrecondition(
                f"{who} be reached", hint="Run `swarmnet raft status` to see which managers are reachable."
            )
        if (successor := await self._hand_over(node_id, _TRANSFER_S)) is None:
            raise Unavailable(
                "no other manager took over in time",
                hint="A manager must have the whole log to take over. Check `swarmnet raft status`.",
            )
        return successor

    async def transfer_before_stop(self, members: Iterable[str]) -> None:
        """Transfer leadership before a shutdown, if another member is connected."""
        if any(map(self._is_connected, members)):
            await self._hand_over(None, _STOP_S)

    async def _hand_over(self, node_id: str | None, timeout_s: float) -> str | None:
        """Request the transfer and return the new leader's ID, or None on timeout."""
        self._transfer(node_id)
        try:
            async with asyncio.timeout(timeout_s):
                await self._taken_over.wait()
        except TimeoutError:
            log.info("leadership transfer timed out", reason="no manager has the whole log")
            return None
        return self._successor
