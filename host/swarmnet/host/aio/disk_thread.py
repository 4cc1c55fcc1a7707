"""Calls on a disk whose callers go on if the disk stalls."""

import asyncio
import errno
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

from swarmnet.host.aio.cancellation import discard_exception
from swarmnet.host.system import stalls

T = TypeVar("T")

_TIMEOUT_S: Final = 5.0


class DiskThread:
    """Runs blocking calls on the disk of `folder` one at a time, outside the shared thread pool.

    A call that is stuck for `patience_s` raises Stalled, and may still take effect. Until it returns, later
    calls raise Stalled at once and never run, so a stall costs one wait and one thread.
    """

    def __init__(self, folder: Path, patience_s: float | None = None) -> None:
        self._folder, self._patience_s = folder, patience_s or _TIMEOUT_S
        self._lock = threading.Lock()
        self._current: tuple[futures.Future[Any], stalls.StallClock] | None = None

    async def run(self, function: Callable[[], T]) -> T:
        """Return the result of `function`. Cancellation does not stop a call that has begun."""
        result = futures.Future[T]()
        for pending in self._waits(function, result):
            ended = asyncio.wrap_future(pending)
            ended.add_done_callback(discard_exception)
            await asyncio.wait((ended,), timeout=stalls.SAMPLE_S)
        return result.result()

    def call(self, function: Callable[[], T]) -> T:
        """Return the result of `function`, for a caller outside the event loop."""
        result = futures.Future[T]()
        for pending in self._waits(function, result):
            futures.wait((pending,), stalls.SAMPLE_S)
        return result.result()

    def _waits(self, function: Callable[[], T], result: futures.Future[T]) -> Iterator[futures.Future[Any]]:
        """Yield the call to wait for during each sample, and start `function` in its turn."""
        pending: futures.Future[Any] | None = None
        while pending is not result:
            with self._lock:
                if self._current is None or self._current[0].done():
                    self._current = result, self._start(function, result)
                pending, clock = self._current
            while not pending.done():
                if clock.stuck_s >= self._patience_s:
                    raise stalls.Stalled(self._folder)
                yield pending
                if not pending.done():
                    clock.sample()

    def _start(self, function: Callable[[], T], result: futures.Future[T]) -> stalls.StallClock:
        clock = stalls.StallClock()

        def work() -> None:
            clock.thread_id = threading.get_native_id()
            with suppress(OSError):  # `function` may create the directory
                clock.device = self._folder.stat().st_dev
            try:
                result.set_result(function())
            except BaseException as error:
                result.set_exception(error)

        try:
            threading.Thread(target=work, name="disk", daemon=True).start()
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, "cannot start a thread") from error
        return clock
