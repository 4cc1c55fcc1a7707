"""A group of background asyncio tasks."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import structlog

from swarmnet.host.aio.cancellation import cancel_and_wait

log = structlog.get_logger()


class Jobs:
    """Runs coroutines in the background and logs their exceptions."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._running)

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        job = asyncio.create_task(work)
        self._running.add(job)
        job.add_done_callback(self._done)
        return job

    async def finish(self) -> None:
        """Wait for the jobs that are running now."""
        await asyncio.gather(*self._running)

    async def cancel(self) -> None:
        await cancel_and_wait(*self._running)

    def cancel_nowait(self) -> None:
        for job in self._running:
            job.cancel()

    def _done(self, job: asyncio.Task[None]) -> None:
        self._running.discard(job)
        # In the CLI, which has no log, asyncio prints the exception that nothing has retrieved.
        if structlog.is_configured() and not job.cancelled() and (error := job.exception()) is not None:
            log.error("job failed", exc_info=error)
