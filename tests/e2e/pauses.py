"""Backoff intervals for tests that poll."""

from collections.abc import Iterator
from typing import Final

_FIRST_S: Final = 0.02
_LONGEST_S: Final = 0.3


def pauses() -> Iterator[float]:
    """Yield increasing delays in seconds, so that polling leaves CPU time to the processes under test."""
    pause_s = _FIRST_S
    while True:
        yield pause_s
        pause_s = min(1.5 * pause_s, _LONGEST_S)
