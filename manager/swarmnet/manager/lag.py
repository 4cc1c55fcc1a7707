"""Measures event loop lag, which delays every stream, heartbeat and command of this manager."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from swarmnet.manager.raft.status import Histogram

TICK_S: Final = 0.02
"""Short compared with the delays that matter (0.1 s and more), but each tick wakes an idle manager."""
REMEMBERED_S: Final = 10.0
STALL_S: Final = 0.1
"""A delay of this length counts as a stall, during which the manager received nothing."""
BOUNDS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.03, 0.04, 0.05, 0.075, 0.1, 0.2, 0.5, 1.0, 5.0)


class LoopLag:
    """Measures how late the event loop runs a timer, fifty times a second.

    `late` is the histogram of delays. `working` caps each delay at the CPU time that this process used
    meanwhile, which excludes the time taken by other processes.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.process_time,
    ) -> None:
        self.late, self.working = Histogram(BOUNDS_S), Histogram(BOUNDS_S)
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._recent: deque[tuple[float, float, float]] = deque()
        self._stalled_s = 0.0
        self._slept_at = math.inf
        """When the current sleep began; infinite before the first tick."""

    def responsive_time(self) -> float:
        """Return a monotonic time that excludes event loop stalls, so that a stall does not expire
        heartbeats.
        """
        now = self._clock()
        return now - self._stalled_s - _stalled_s(now - self._slept_at - TICK_S)

    async def run(self) -> None:
        """Measure the delay of every tick. Never returns."""
        self._slept_at, cpu = self._clock(), self._cpu_clock()
        while True:
            await asyncio.sleep(TICK_S)
            now, cpu_now = self._clock(), self._cpu_clock()
            self.note(now, max(0.0, now - self._slept_at - TICK_S), cpu_now - cpu)
            cpu = cpu_now

    def note(self, now: float, late_s: float, cpu_s: float) -> None:
        """Record a tick at `now` that was `late_s` late, while the process used `cpu_s` of CPU time."""
        self._stalled_s += _stalled_s(late_s)
        self._slept_at = now
        working_s = min(late_s, cpu_s)
        self.late.observe(late_s)
        self.working.observe(working_s)
        while self._recent and self._recent[-1][1] <= late_s and self._recent[-1][2] <= working_s:
            self._recent.pop()
        self._recent.append((now, late_s, working_s))
        self._evict_old(now)

    def longest_s(self) -> tuple[float, float]:
        """Return the longest event loop delay of the last 10 s, and the longest part due to own CPU use."""
        self._evict_old(self._clock())
        late = max((each[1] for each in self._recent), default=0.0)
        return late, max((each[2] for each in self._recent), default=0.0)

    def _evict_old(self, now: float) -> None:
        while self._recent and self._recent[0][0] < now - REMEMBERED_S:
            self._recent.popleft()


def _stalled_s(late_s: float) -> float:
    return late_s if late_s >= STALL_S else 0.0
