"""Blocking work leaves event loop iterations free for gRPC to accept calls."""

import asyncio
from itertools import pairwise

from swarmnet.core.schema import new_state
from swarmnet.manager.slices import CALLER_TURNS
from swarmnet.manager.store import Store


async def test_a_caller_can_come_in_between_any_two_passes() -> None:
    turns, turn, worked_in = Store(new_state()).turns, 0, []

    async def work() -> None:
        await turns.take()
        worked_in.append(turn)

    all_ = asyncio.gather(*(work() for _ in range(5)))
    while not all_.done():
        turn += 1
        await asyncio.sleep(0)
    assert min(later - earlier for earlier, later in pairwise(worked_in)) >= CALLER_TURNS
