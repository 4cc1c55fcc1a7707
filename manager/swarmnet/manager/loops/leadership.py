"""Runs the control loops while this manager is the Raft leader, and only then."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.manager.store import Store

log = structlog.get_logger()

_FIRST_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 1.0


class Loops(Protocol):
    """All control loops, started and stopped together."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...


class Leadership:
    """Starts new control loops when this manager becomes the leader, and stops them when it steps down.

    A start waits until the state is current, has a cluster object and is migrated, retrying until leadership
    is lost. `running` reports whether the loops are running.
    """

    def __init__(
        self, store: Store, make: Callable[[], Loops], migrate: Callable[[Store], Awaitable[None]]
    ) -> None:
        self._store = store
        self._make, self._migrate = make, migrate
        self._changed = asyncio.Event()
        self._leads = False
        self.running = False

    def set_leader(self, leads: bool) -> None:
        """Record whether this manager is the leader. Raft calls this on each change."""
        if leads != self._leads:
            self._leads = leads
            self._changed.set()

    async def run(self) -> None:
        """Follow leadership changes until cancelled. Cancellation stops the loops."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            if self._leads:
                await self._lead()

    async def _lead(self) -> None:
        lost = asyncio.create_task(self._changed.wait())
        ready = asyncio.create_task(self._wait_until_ready())
        try:
            await asyncio.wait((lost, ready), return_when=asyncio.FIRST_COMPLETED)
            if ready.done():
                ready.result()
                await self._run_loops(lost)
        finally:
            lost.cancel()
            ready.cancel()

    async def _wait_until_ready(self) -> None:
        await self._catch_up()
        with self._store.subscribe(types.Cluster) as changes:
            while self._store.state.cluster() is None:
                await changes.next()

    async def _catch_up(self) -> None:
        """Wait until a read barrier passes, and the state is migrated.

        Either can fail on a busy host or before followers have answered. Only Raft's callback ends
        leadership.
        """
        pause_s = _FIRST_PAUSE_S
        while True:
            try:
                await self._store.read_barrier()
                await self._migrate(self._store)
            except SwarmnetError as error:
                log.warning("read barrier failed on the new leader", error=error.message, retry_in_s=pause_s)
            else:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    async def _run_loops(self, lost: asyncio.Task[bool]) -> None:
        loops = self._make()
        await loops.start()
        self.running = True
        try:
            await lost
        finally:
            self.running = False
            await loops.stop()
