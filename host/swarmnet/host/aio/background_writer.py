"""Best-effort writes, on a dedicated thread, of files that are only read after a restart.

asyncio's default executor may be busy unpacking images, and a disk write can take seconds.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Generic, TypeVar

import structlog

log = structlog.get_logger()

T = TypeVar("T")
_CLOSE_TIMEOUT_S: Final = 5.0


class BackgroundWriter(Generic[T]):
    """Writes the latest value to a file on a thread, with the blocking `write`. Call it on the event loop.

    `saved` is the value that the file already holds.
    """

    def __init__(self, write: Callable[[T], None], saved: T) -> None:
        self._write = write
        self._saved = self._newest = saved
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="keeper")
        self._job: asyncio.Task[None] | None = None
        self._is_failing = False

    def keep(self, value: T) -> None:
        """Schedule a write of `value`, replacing any pending one. The next call retries a failed write."""
        self._newest = value
        if self._job is None and value != self._saved:
            self._job = asyncio.create_task(self._write_newest())

    async def close(self) -> None:
        """Wait a few seconds at most for the current write, then stop the thread."""
        if self._job is not None:
            await asyncio.wait((self._job,), timeout=_CLOSE_TIMEOUT_S)
        self._thread.shutdown(wait=False)

    async def _write_newest(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while (value := self._newest) != self._saved:
                await loop.run_in_executor(self._thread, self._write, value)
                self._saved, self._is_failing = value, False
        except OSError as error:
            if not self._is_failing:
                log.warning("cannot save state for the next start", error=str(error))
            self._is_failing = True
        finally:
            self._job = None
