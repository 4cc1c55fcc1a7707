"""Runs blocking calls in daemon threads, so that one slow task delays no other.

asyncio's default executor has few threads, which the whole worker shares. A few tasks with volumes on an
unresponsive server would occupy them all, and would keep the process from exiting.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, ParamSpec, TypeVar

from swarmnet.host.aio.cancellation import discard_exception

P = ParamSpec("P")
T = TypeVar("T")

_MAX_CONCURRENT: Final = (os.cpu_count() or 1) + 4
_SLOT_S: Final = 1.0
"""The time after which a call gives up its slot: by then it is waiting for I/O, not using the CPU."""


class Threads:
    """Runs each call in a new thread, limiting concurrency so that a thousand tasks do not start together."""

    def __init__(self, at_once: int = _MAX_CONCURRENT) -> None:
        self._free = asyncio.Semaphore(at_once)

    async def run(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` in a thread and return its result. Cancellation does not stop the thread."""
        await self._free.acquire()
        with self._slot():
            return await _run_in_thread(lambda: function(*args, **kwargs))

    @contextmanager
    def _slot(self) -> Iterator[None]:
        """Free one slot of the thread limit when the block exits or after _SLOT_S, whichever comes first."""
        timer = asyncio.get_running_loop().call_later(_SLOT_S, self._free.release)
        try:
            yield
        finally:
            if timer.when() > asyncio.get_running_loop().time():
                timer.cancel()
                self._free.release()


async def run_to_end(work: Awaitable[T]) -> T:
    """Await `work`, and delay a cancellation until it has ended, so that no thread of it is still writing."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({task})
        discard_exception(task)
        raise


async def _run_in_thread(work: Callable[[], T]) -> T:
    loop = asyncio.get_running_loop()
    done: asyncio.Future[T] = loop.create_future()

    def set_outcome(result: T | None, error: BaseException | None) -> None:
        if done.cancelled():
            return
        if error is not None:
            done.set_exception(error)
        else:
            done.set_result(result)  # type: ignore[arg-type]

    def run() -> None:
        result, error = None, None
        try:
            result = work()
        except BaseException as caught:
            error = caught
        with suppress(RuntimeError):  # the event loop has already closed
            loop.call_soon_threadsafe(set_outcome, result, error)

    threading.Thread(target=run, daemon=True).start()
    return await done
