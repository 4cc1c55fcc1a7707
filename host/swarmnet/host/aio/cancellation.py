"""Cancellation of a block of asyncio code with a specific exception."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Any, Self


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
