"""`Cancellable.end` raises its error in the block; ordinary cancellation is unaffected."""

import asyncio

import pytest

from swarmnet.host.aio.cancellation import Cancellable


async def test_end_raises_the_first_error_and_the_task_continues() -> None:
    work, begun = Cancellable(), asyncio.Event()

    async def do() -> str:
        try:
            with work:
                begun.set()
                await asyncio.Event().wait()
        except ValueError as why:
            await asyncio.sleep(0)  # not cancelled any more
            return str(why)

    task = asyncio.create_task(do())
    await begun.wait()
    work.end(ValueError("first"))
    work.end(ValueError("second"))
    assert await task == "first"
    work.end(ValueError("over"))  # no effect outside the block


async def test_ordinary_cancellation_propagates() -> None:
    begun = asyncio.Event()

    async def do() -> None:
        with Cancellable():
            begun.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(do())
    await begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
