"""Alignment of periodic timers, so that an idle process wakes once for all of them."""

import asyncio
from collections.abc import Callable
from typing import Final

_EARLY_S: Final = 0.002
"""uvloop rounds to milliseconds, so a timer may fire just before its tick."""


def until_tick_s(period_s: float) -> float:
    """Return the seconds until the event loop's clock reaches the next multiple of `period_s`."""
    return period_s + _EARLY_S - (asyncio.get_running_loop().time() + _EARLY_S) % period_s


async def call_every(period_s: float, function: Callable[[], object]) -> None:
    """Call `function` at each multiple of `period_s`, until cancelled."""
    while True:
        await asyncio.sleep(until_tick_s(period_s))
        function()
