"""Status messages that explain a slow step in a task's start or stop."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from swarmnet.api.v1 import types_pb2 as types

LONG_S: Final = 10.0
_MAX_PAUSE_S: Final = 30.0


class Progress:
    """A rate limiter for status messages, which each cost a Raft write. It drops those that come too soon."""

    def __init__(self, report: Callable[[str, types.TaskReason.ValueType], None]) -> None:
        self._report = report
        self._text = ""
        self._began = self._next_at = time.monotonic()

    def update(self, text: str, reason: types.TaskReason.ValueType = types.TASK_REASON_UNSPECIFIED) -> None:
        now = time.monotonic()
        if text != self._text and now >= self._next_at:
            self._text, self._next_at = text, now + min(1 + (now - self._began) / 10, _MAX_PAUSE_S)
            self._report(text, reason)


@contextmanager
def report_if_slow(what: str, report: Callable[[str], None]) -> Iterator[None]:
    """Call `report(what)` if the enclosed block takes longer than LONG_S, then `report("")` at its end."""
    reported = False

    def on_timeout() -> None:
        nonlocal reported
        reported = True
        report(what)

    timer = asyncio.get_running_loop().call_later(LONG_S, on_timeout)
    try:
        yield
    finally:
        timer.cancel()
        if reported:
            report("")
