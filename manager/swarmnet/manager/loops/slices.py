"""Long work on the event loop, done in slices of time, between which the loop does other work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

SLICE_S: Final = 0.002
"""The length of a slice."""
CALLER_TURNS: Final = 4
"""gRPC lets in one caller after the other, each in so many turns of the event loop. With work in every one of
them, the last of a crowd would give up before anybody had seen them."""


class Turns:
    """Keeps work that cannot be cut into slices apart: begun at the same moment, as by all control loops of a
    new leader, it would hold up the event loop for as long as it takes together."""

    def __init__(self, at_once: int = 1, *, apart: int = 1) -> None:
        self._free = asyncio.Semaphore(at_once)
        self._apart = apart

    async def take(self) -> None:
        """Returns in a turn of the event loop that at most `at_once` have taken; the next ones have theirs
        `apart` turns later."""
        await self._free.acquire()
        self._release_after(self._apart)

    def _release_after(self, turns: int) -> None:
        if turns:
            asyncio.get_running_loop().call_soon(self._release_after, turns - 1)
        else:
            self._free.release()


async def in_slices(items: Iterable[T]) -> AsyncIterator[T]:
    """Yields the items. What they are about may change whenever a slice is over: `items` must not."""
    now = asyncio.get_running_loop().time
    end = now() + SLICE_S
    for each in items:
        yield each
        if now() >= end:
            await asyncio.sleep(0)
            end = now() + SLICE_S
