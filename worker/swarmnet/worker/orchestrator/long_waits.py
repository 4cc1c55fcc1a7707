"""Status messages that explain a slow step in a task's start or stop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

LONG_S: Final = 10.0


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
