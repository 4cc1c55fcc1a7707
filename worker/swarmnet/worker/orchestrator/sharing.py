"""What several tasks need: made once, by one of them, while the others wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

K = TypeVar("K", bound=Hashable)


@dataclass(slots=True)
class _Work:
    job: asyncio.Task[None]
    waiting: int = 0


class Shared(Generic[K]):
    """The work that is under way, by what is made."""

    def __init__(self) -> None:
        self._under_way: dict[K, _Work] = {}

    async def make(self, what: K, how: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Wait for it, and begin unless somebody has. A failure is everybody's; the next one tries again.

        It is given up when nobody waits any more.
        """
        work = self._under_way.get(what)
        if work is None:
            work = self._under_way[what] = _Work(asyncio.create_task(how()))
            work.job.add_done_callback(lambda _: self._forget(what, work))
        work.waiting += 1
        try:
            await asyncio.shield(work.job)
        finally:
            work.waiting -= 1
            if not work.waiting:
                self._forget(what, work)
                work.job.cancel()

    def _forget(self, what: K, work: _Work) -> None:
        """Who comes from now on begins anew."""
        if self._under_way.get(what) is work:
            del self._under_way[what]
