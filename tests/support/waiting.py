"""Waiting for a condition, with a time limit."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, TypeVar

from tests.support.timeouts import TIMEOUT_S

T = TypeVar("T")

_FIRST_S: Final = 0.02
_LONGEST_S: Final = 0.3
_IN_PROCESS_S: Final = 0.005


def _pauses(every_s: float) -> Iterator[float]:
    """Yield `every_s` or, if that is zero, growing delays that leave CPU time to the processes under test."""
    if every_s:
        yield from itertools.repeat(every_s)
    pause_s = _FIRST_S
    while True:
        yield pause_s
        pause_s = min(1.5 * pause_s, _LONGEST_S)


def eventually(
    condition: Callable[[], object],
    what: str = "the condition holds",
    timeout_s: float = TIMEOUT_S,
    *,
    every_s: float = 0.0,
    ignoring: tuple[type[Exception], ...] = (),
    failure: type[Exception] = AssertionError,
) -> None:
    """Block until `condition` is true. On timeout, raise `failure` with the description `what`.

    An error in `ignoring` counts as false, but is raised if it comes from the last attempt.
    """
    deadline = time.monotonic() + timeout_s
    for pause_s in _pauses(every_s):
        try:
            if condition():
                return
        except ignoring:
            if time.monotonic() > deadline:
                raise
        else:
            if time.monotonic() > deadline:
                raise failure(f"not within {timeout_s:.0f} s: {what}")
        time.sleep(pause_s)


async def poll(
    ask: Callable[[], Awaitable[T]],
    within_s: float = TIMEOUT_S,
    every_s: float = 0.0,
    *,
    ignoring: tuple[type[Exception], ...] = (),
) -> T:
    """Return the first true answer of `ask`. This is `eventually` for coroutines."""
    deadline, pause_s = time.monotonic() + within_s, _pauses(every_s)
    while True:
        try:
            if (answer := await ask()) or time.monotonic() > deadline:
                assert answer, f"condition not met within {within_s:.0f} s"
                return answer
        except ignoring:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(next(pause_s))


async def retry(act: Callable[[], Awaitable[T]], error: type[Exception], timeout_s: float = TIMEOUT_S) -> T:
    """Repeat `act` until it stops raising `error`, and return its result. Re-raise on timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while True:
        try:
            return await act()
        except error:
            if loop.time() > deadline:
                raise
        await asyncio.sleep(_IN_PROCESS_S)


async def until(
    condition: Callable[[], object], timeout_s: float = TIMEOUT_S, *, every_s: float = _IN_PROCESS_S
) -> None:
    """Let the event loop run until the cheap check `condition` is true, or raise TimeoutError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        if loop.time() > deadline:
            raise TimeoutError(f"condition not met within {timeout_s:.0f} s")
        await asyncio.sleep(every_s)


async def until_notified(
    changed: asyncio.Event, condition: Callable[[], object], timeout_s: float = TIMEOUT_S
) -> None:
    """Like `until`, but check again only when `changed` is set, so that a missing notification fails."""
    async with asyncio.timeout(timeout_s):
        while not condition():
            await changed.wait()
            changed.clear()
