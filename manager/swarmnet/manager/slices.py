"""Helpers that split long work into time slices, so that the event loop stays responsive."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

SLICE_S: Final = 0.002
"""The length of a slice."""
CALLER_TURNS: Final = 4
"""The number of event loop iterations that gRPC needs to accept one call. It accepts calls one at a time, so
if every iteration did heavy work, the last calls of a burst would time out unseen.
"""


class Turns:
    """Spreads indivisible pieces of work over event loop iterations.

    Work that starts at the same moment, such as all control loops of a new leader, would otherwise block the
    event loop for its total duration.
    """

    def __init__(self, at_once: int = 1, *, apart: int = 1) -> None:
        self._free = asyncio.Semaphore(at_once)
        self._apart = apart

    async def take(self) -> None:
        """Wait for the caller's turn to run. Its slot is freed `apart` event loop iterations later."""
        await self._free.acquire()
        self._release_after(self._apart)

    def _release_after(self, turns: int) -> None:
        if turns:
            asyncio.get_running_loop().call_soon(self._release_after, turns - 1)
        else:
            self._free.release()


async def in_slices(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, and let the event loop run after each time slice. `items` must not change
    meanwhile."""
    now = asyncio.get_running_loop().time
    end = now() + SLICE_S
    for each in items:
        yield each
        if now() >= end:
            await asyncio.sleep(0)
            end = now() + SLICE_S
