"""Waiting for work of unknown length, such as a deletion, for as long as its disk or engine responds."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.system.files import sync_folder
from swarmnet.worker.threads import Threads

T = TypeVar("T")

_PAUSE_S: Final = 2.0
_STALL_S: Final = 15.0


async def wait_unless_stalled(work: Awaitable[T], probe: Callable[[], Awaitable[object]], what: str) -> T:
    """Return the result of `work`. Cancel it and raise FailedPrecondition if a `probe` of `what` hangs."""
    working, watching = asyncio.ensure_future(work), asyncio.create_task(_wait_for_stall(probe))
    try:
        await asyncio.wait((working, watching), return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            return working.result()
        watching.result()
        raise FailedPrecondition(
            f"{what} has stalled: no response for {_STALL_S:g} s",
            hint="Repair it, then check the result: a removal that has begun may still finish.",
        )
    finally:
        working.cancel()
        watching.cancel()


async def wait_for_disk_work(work: Awaitable[T], *folders: Path) -> T:
    """Return the result of `work`. Raise FailedPrecondition if the disk of one of the folders stalls."""
    what = f"the disk of {' or '.join(map(str, folders))}"
    return await wait_unless_stalled(work, lambda: Threads().run(_touch, *folders), what)


async def _wait_for_stall(probe: Callable[[], Awaitable[object]]) -> None:
    with suppress(TimeoutError):
        while True:
            await asyncio.sleep(_PAUSE_S)
            async with asyncio.timeout(_STALL_S):
                await probe()


def _touch(*folders: Path) -> None:
    """Write to the folders' disks in a way that needs no free space."""
    for each in folders:
        with suppress(OSError):  # an error is a response too
            os.utime(each)
            sync_folder(each)
