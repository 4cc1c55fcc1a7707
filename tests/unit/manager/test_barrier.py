"""Concurrent callers share Raft read barriers."""

import asyncio

import pytest

from swarmnet.core.errors import NotLeader
from swarmnet.manager.barrier import SharedBarrier


class Raft:
    """A fake Raft whose read barriers are futures in `begun`, which the test completes."""

    def __init__(self) -> None:
        self.begun: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()

    async def read_barrier(self) -> None:
        barrier: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.begun.put_nowait(barrier)
        await barrier


@pytest.fixture
async def raft() -> Raft:
    return Raft()


async def test_concurrent_calls_share_a_barrier_and_late_ones_the_next(raft: Raft) -> None:
    shared = SharedBarrier(raft.read_barrier)
    early = asyncio.gather(*(shared.wait() for _ in range(3)))
    first = await raft.begun.get()
    late = asyncio.gather(*(shared.wait() for _ in range(3)))
    first.set_result(None)
    await early
    assert not late.done()
    (await raft.begun.get()).set_result(None)
    await late
    assert raft.begun.empty()


async def test_failure_reaches_only_the_callers_that_share_the_barrier(raft: Raft) -> None:
    shared = SharedBarrier(raft.read_barrier)
    early = [asyncio.create_task(shared.wait()) for _ in range(2)]
    first = await raft.begun.get()
    late = asyncio.create_task(shared.wait())
    await asyncio.sleep(0)  # let it start waiting
    first.set_exception(NotLeader("deposed"))
    for task in early:
        with pytest.raises(NotLeader, match="deposed"):
            await task
    (await raft.begun.get()).set_result(None)
    await late


async def test_cancelled_caller_does_not_affect_the_others(raft: Raft) -> None:
    shared = SharedBarrier(raft.read_barrier)
    gone, stays = (asyncio.create_task(shared.wait()) for _ in range(2))
    first = await raft.begun.get()
    gone.cancel()
    first.set_result(None)
    await stays
    assert gone.cancelled()
