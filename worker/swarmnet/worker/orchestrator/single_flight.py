"""Deduplication of concurrent work, such as pulling an image that several tasks need."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

K = TypeVar("K", bound=Hashable)


@dataclass(slots=True)
class _Work:
    job: asyncio.Task[None]
    waiting: int = 0


class SingleFlight(Generic[K]):
    """A set of jobs in progress, with at most one per key."""

    def __init__(self) -> None:
        self._in_progress: dict[K, _Work] = {}

    async def make(self, key: K, start: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Wait for the job for `key`, calling `start` to create it if none is in progress.

        A failure is raised in all waiters, and the next call tries again. The job is cancelled when its last
        waiter leaves.
        """
        work = self._in_progress.get(key)
        if work is None:
            work = self._in_progress[key] = _Work(asyncio.create_task(start()))
            work.job.add_done_callback(lambda _: self._forget(key, work))
        work.waiting += 1
        try:
            await asyncio.shield(work.job)
        finally:
            work.waiting -= 1
            if not work.waiting:
                self._forget(key, work)
                work.job.cancel()

    def _forget(self, key: K, work: _Work) -> None:
        """Unregister a job, so that later calls start a new one."""
        if self._in_progress.get(key) is work:
            del self._in_progress[key]
