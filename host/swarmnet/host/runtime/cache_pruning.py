"""Periodic clearing of `lru_cache`s that hold mostly stale entries.

`lru_cache` keeps results until it is full. When networks and tasks come and go all day, most entries refer to
deleted objects, and a daemon's memory grows for hours.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

from swarmnet.host.aio.ticks import until_tick_s
from swarmnet.host.runtime.memory import trim_heap

_CACHE: Final = type(lru_cache(len))
_PAUSE_S: Final = 1.0
_PAUSES_PER_ROUND: Final = 20
"""The number of pauses between rounds: long enough for the entries in use to be cached again."""
_MIN_ENTRIES: Final = 256
"""The number of entries that a cache may always keep."""


class CachePruner:
    """Tracks one function's cache and clears it when it outgrows its working set."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._working_set: int | None = None
        """The cache's size one round after it was cleared."""

    def prune(self) -> None:
        """Clear the `lru_cache` if it has about doubled since the first check after its last clear."""
        info = self._cache.cache_info()
        if self._working_set is None:
            self._working_set = info.currsize
        elif info.currsize > 2 * self._working_set + _MIN_ENTRIES:
            self._cache.cache_clear()
            self._working_set = None


async def prune_caches_forever() -> None:
    """Prune all caches periodically, forever. Take one cache at a time, to spread out the recomputation."""
    known: dict[int, CachePruner] = {}
    while True:
        await asyncio.sleep(_PAUSES_PER_ROUND * _PAUSE_S)
        for cache in caches():  # modules may be imported after start-up
            await asyncio.sleep(until_tick_s(_PAUSE_S))
            known.setdefault(id(cache), CachePruner(cache)).prune()
        trim_heap()


def caches() -> Sequence[Any]:
    """Return the `lru_cache` functions of all imported swarmnet modules."""
    modules = [module for name, module in sys.modules.items() if name.startswith("swarmnet.")]
    found = {id(each): each for module in modules for each in vars(module).values() if type(each) is _CACHE}
    return list(found.values())
