"""Waiting for work of unknown length, such as a deletion, for as long as its disk or engine responds."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.system import stalls
from swarmnet.host.system.files import sync_folder

T = TypeVar("T")

_PAUSE_S: Final = 2.0


async def wait_unless_stalled(work: Awaitable[T], probe: Callable[[], Awaitable[object]], what: str) -> T:
    """Return the result of `work`. Cancel it and raise FailedPrecondition if a `probe` of `what` stalls.

    The probe says so with Stalled or TimeoutError.
    """
    working, watching = asyncio.ensure_future(work), asyncio.create_task(_wait_for_stall(probe))
    try:
        await asyncio.wait((working, watching), return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            return working.result()
        watching.result()
        raise FailedPrecondition(
            f"{what} has stalled",
            hint="Repair it, then check the result: a removal that has begun may still finish.",
        )
    finally:
        working.cancel()
        watching.cancel()


async def wait_for_disk_work(work: Awaitable[T], *folders: Path) -> T:
    """Return the result of `work`. Raise FailedPrecondition if the disk of one of the folders stalls."""

    async def probe() -> None:
        for folder in folders:
            await DiskThread(folder, stalls.STALL_TIMEOUT_S).run(partial(_touch, folder))

    return await wait_unless_stalled(work, probe, f"the disk of {' or '.join(map(str, folders))}")


async def _wait_for_stall(probe: Callable[[], Awaitable[object]]) -> None:
    with suppress(stalls.Stalled, TimeoutError):
        while True:
            await asyncio.sleep(_PAUSE_S)
            await probe()


def _touch(folder: Path) -> None:
    """Write to a folder's disk in a way that needs no free space."""
    with suppress(OSError):  # an error is a response too
        os.utime(folder)
        sync_folder(folder)
