"""Cancellation of asyncio tasks, and of a block of code with a specific exception."""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks and wait until all have ended. Their results and exceptions are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def finish_in_thread(write: Callable[[], None]) -> None:
    """Run `write` on a thread. A cancellation waits for it, so that it cannot follow the caller's cleanup."""
    done = asyncio.get_running_loop().run_in_executor(None, write)
    try:
        await asyncio.shield(done)
    except asyncio.CancelledError:
        await asyncio.gather(done, return_exceptions=True)
        raise


def discard_exception(done: asyncio.Future[Any]) -> None:
    """Retrieve a finished task's exception, so that asyncio does not log it if nothing awaits the task."""
    if not done.cancelled():
        done.exception()


class Cancellable:
    """A context manager whose block another task can interrupt: `end(error)` makes it raise `error`."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = None
        self._error: Exception | None = None

    def __enter__(self) -> Self:
        self._task = asyncio.current_task()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        task, self._task = self._task, None
        if self._error is not None and task is not None and isinstance(error, asyncio.CancelledError):
            task.uncancel()
            raise self._error from None

    def end(self, error: Exception) -> None:
        """Interrupt the running `with` block and make it raise `error`. Only the first call has an effect."""
        if self._task is not None and self._error is None:
            self._error = error
            self._task.cancel()
