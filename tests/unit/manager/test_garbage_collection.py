"""A quiet manager frees old reference cycles, which may hold connections."""

import asyncio
import gc
import weakref

from tests.support.timeouts import TIMEOUT_S

from swarmnet.host.aio.ticks import call_every
from swarmnet.manager.garbage_collection import collect_garbage


class Cycle:
    def __init__(self) -> None:
        self.itself = self


async def test_old_cycles_are_freed_periodically() -> None:
    collecting = asyncio.create_task(call_every(0.01, collect_garbage))
    try:
        for _ in range(2):
            stream, freed = Cycle(), asyncio.Event()
            weakref.finalize(stream, freed.set)
            gc.collect()  # moves it to the oldest generation
            del stream
            await asyncio.wait_for(freed.wait(), TIMEOUT_S)
    finally:
        collecting.cancel()
