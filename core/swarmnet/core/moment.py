"""A wall-clock time paired with a monotonic time, as passed to control loops.

Times in the replicated state are wall-clock times, which jump when an operator or NTP sets the clock, or
another manager becomes the leader. A loop that waits for such a time therefore bounds its wait with the
monotonic clock.
"""

from typing import Self


class Moment(float):
    """A Unix time in seconds. `steady` is the same instant on the monotonic clock."""

    __slots__ = ("steady",)
    steady: float

    def __new__(cls, wall: float, steady: float) -> Self:
        moment = super().__new__(cls, wall)
        moment.steady = steady
        return moment


def steady(now: float) -> float:
    """Return the monotonic clock reading of `now`: its `steady` field for a Moment, else `now` itself."""
    return now.steady if isinstance(now, Moment) else now
