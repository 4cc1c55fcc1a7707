"""A task that waits for long says what it waits for: it neither runs nor fails, which explains nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

LONG_S: Final = 10.0


@contextmanager
def named(what: str, say: Callable[[str], None]) -> Iterator[None]:
    """Wraps a wait: `say` is told what is waited for once that is long, and "" when it is over."""
    said = False

    def name() -> None:
        nonlocal said
        said = True
        say(what)

    timer = asyncio.get_running_loop().call_later(LONG_S, name)
    try:
        yield
    finally:
        timer.cancel()
        if said:
            say("")
