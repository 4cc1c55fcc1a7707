"""Long work on the event loop, done in slices of time, between which the loop does other work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

SLICE_S: Final = 0.002
"""The length of a slice."""


class Turns:
    """Keeps work that cannot be cut into slices apart: begun at the same moment, as by all control loops of a
    new leader, it would hold up the event loop for as long as it takes together."""

    def __init__(self, at_once: int = 1) -> None:
        self._free = asyncio.Semaphore(at_once)

    async def take(self) -> None:
        """Returns in a turn of the event loop that at most `at_once` have taken."""
        await self._free.acquire()
        asyncio.get_running_loop().call_soon(self._free.release)


async def in_slices(items: Iterable[T]) -> AsyncIterator[T]:
    """Yields the items. What they are about may change whenever a slice is over: `items` must not."""
    now = asyncio.get_running_loop().time
    end = now() + SLICE_S
    for each in items:
        yield each
        if now() >= end:
            await asyncio.sleep(0)
            end = now() + SLICE_S
