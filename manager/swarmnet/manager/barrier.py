"""Batching of Raft read barriers among concurrent callers."""

import asyncio
from collections.abc import Awaitable, Callable

from swarmnet.host.aio.cancellation import discard_exception


class SharedBarrier:
    """Lets all callers that arrive during one Raft read barrier share the next one.

    That barrier starts after they arrived, so it is valid for each. The load on Raft does not grow with the
    number of readers.
    """

    def __init__(self, read_barrier: Callable[[], Awaitable[None]]) -> None:
        self._read_barrier = read_barrier
        self._running: asyncio.Task[None] | None = None
        self._next: asyncio.Task[None] | None = None

    async def wait(self) -> None:
        """Wait for a read barrier that starts after this call, and raise its error if it fails."""
        if self._next is None:
            self._next = asyncio.create_task(self._begin(self._running))
            self._next.add_done_callback(discard_exception)  # all callers may be cancelled
        await asyncio.shield(self._next)

    async def _begin(self, running: asyncio.Task[None] | None) -> None:
        if running is not None:
            await asyncio.wait((running,))
        self._running, self._next = self._next, None
        await self._read_barrier()
