"""Membership changes, one at a time: quorums overlap only if each change commits before the next starts.

A change takes effect once it is in the leader's log, and is final once it is committed. A swarm's second
manager must take part before its own addition can commit, so a joiner gets its reply as soon as the change is
appended.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

import grpc.aio
import structlog

from swarmnet.core.errors import Cause, FailedPrecondition, SwarmnetError
from swarmnet.host.aio.cancellation import discard_exception
from swarmnet.manager.raft.engine import Engine
from swarmnet.manager.raft.entries import Change
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.pending import Answer, Pending, resolve
from swarmnet.manager.raft.transport.link import CONNECT_TIMEOUT_S, unreachable

log = structlog.get_logger()

Dialer = Callable[[Member], grpc.aio.Channel]
"""Opens a mutual TLS channel to a member's API and verifies the member's node ID."""

_CHANGE_TIMEOUT_S: Final = 10.0


class Membership:
    """Serializes the leader's membership changes. Event loop only."""

    def __init__(self, engine: Engine, pending: Pending) -> None:
        self._engine = engine
        self._pending = pending
        self._lock = asyncio.Lock()
        self._finishing: set[asyncio.Task[None]] = set()

    async def make(self, change: Change) -> None:
        """Add or remove a Raft member, and wait until the change is committed.

        Raise FailedPrecondition if an earlier change takes too long. May also raise NotLeader or
        OutcomeUnknown.
        """
        await (await self.begin(change))

    async def begin(self, change: Change) -> asyncio.Task[None]:
        """Append a membership change. Return a task that ends when it commits, or raises OutcomeUnknown."""
        await self._acquire_lock()
        appended, committed = (
            self._pending.expect(_CHANGE_TIMEOUT_S),
            self._pending.expect(2 * _CHANGE_TIMEOUT_S),
        )
        committed.add_done_callback(lambda _: self._lock.release())
        post = partial(self._engine.change, change, partial(resolve, appended), partial(resolve, committed))
        self._engine.post(post)
        try:
            await self._pending.wait_for(appended)
        except BaseException:
            committed.cancel()
            raise
        task = asyncio.create_task(self._wait_committed(change, committed))
        self._finishing.add(task)
        task.add_done_callback(self._finished)
        return task

    async def _acquire_lock(self) -> None:
        try:
            async with asyncio.timeout(_CHANGE_TIMEOUT_S):
                await self._lock.acquire()
        except TimeoutError:
            raise FailedPrecondition(
                "another manager is still joining or leaving", hint="Try again when it is done."
            ).with_details(cause=Cause.MEMBERSHIP_BUSY) from None

    async def _wait_committed(self, change: Change, committed: Answer) -> None:
        try:
            await self._pending.wait_for(committed)
        except SwarmnetError as error:
            log.warning("membership change not committed", node=change.member.node_id, error=error.message)
            raise
        log.info(
            "manager left" if change.remove else "manager joined",
            node=change.member.node_id,
            address=change.member.address,
        )

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._finishing.discard(task)
        discard_exception(task)  # it is already logged


async def check_reachable(channel: grpc.aio.Channel, member: Member) -> None:
    """Raise FailedPrecondition unless a joining member's API is reachable. Closes the channel."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await channel.channel_ready()
    except TimeoutError:
        raise unreachable(member.address, f"no answer within {CONNECT_TIMEOUT_S:g} s") from None
    finally:
        await channel.close()
