"""What functions remember of things that are gone, forgotten after some time.

functools.lru_cache keeps answers until it is full. Where networks and tasks come and go all day, most of what
it holds is of no use to anybody, and a daemon's memory grows for hours.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

from swarmnet.host.memory import trim_heap

_CACHE: Final = type(lru_cache(len))
_PAUSE_S: Final = 1.0
_ROUND: Final = 20
"""So many pauses lie between two rounds: in one round, the living are to be asked about again."""
_FEW: Final = 256
"""Answers that may always stay."""


class Memo:
    """One function's answers."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._needed: int | None = None
        """How many it held a turn after it was emptied: what the living need."""

    def turn(self) -> None:
        """Empty it if most of what it holds can only be of the past. The living are asked about again."""
        info = self._cache.cache_info()
        if self._needed is None:
            self._needed = info.currsize
        elif info.currsize > 2 * self._needed + _FEW:
            self._cache.cache_clear()
            self._needed = None


async def forget_the_past(pause_s: float = _PAUSE_S) -> None:
    """Never returns. Functions are looked at one after the other, so that few answers are computed anew at a
    time."""
    known: dict[int, Memo] = {}
    while True:
        await asyncio.sleep(_ROUND * pause_s)
        for cache in caches():  # some modules are loaded later
            await asyncio.sleep(pause_s)
            known.setdefault(id(cache), Memo(cache)).turn()
        trim_heap()


def caches() -> Sequence[Any]:
    """The caches of all loaded functions of this package."""
    ours = [module for name, module in sys.modules.items() if name.startswith("swarmnet.")]
    found = {id(each): each for module in ours for each in vars(module).values() if type(each) is _CACHE}
    return list(found.values())
