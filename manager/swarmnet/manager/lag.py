"""Measures event loop lag, which delays every stream, heartbeat and command of this manager."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from swarmnet.host.aio.ticks import until_tick_s
from swarmnet.manager.raft.status import Histogram

TICK_S: Final = 0.02
"""The probe interval of a busy manager: short compared with the delays that matter (0.1 s and more)."""
IDLE_TICK_S: Final = 0.5
"""The probe interval of an idle manager, and so the most by which the start of a stall can be missed."""
_BUSY_SHARE: Final = 0.05
"""The share of a CPU above which a manager is busy."""
REMEMBERED_S: Final = 10.0
STALL_S: Final = 0.1
"""A delay of this length counts as a stall, during which the manager received nothing."""
BOUNDS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.03, 0.04, 0.05, 0.075, 0.1, 0.2, 0.5, 1.0, 5.0)


class LoopLag:
    """Measures how late the event loop runs a timer: fifty times a second, or twice if the manager is idle.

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
        self._held_at: float | None = None
        self._due_at = math.inf
        """When the next tick should run; infinite before the first."""
        self._tick_s = TICK_S
        self._timer: asyncio.TimerHandle | None = None
        self._cpu = 0.0
        self._window = (0.0, 0.0)
        """The time and CPU time from which the share of a CPU is measured."""

    def responsive_time(self) -> float:
        """Return a monotonic time that excludes event loop stalls, so that a stall does not expire
        heartbeats.
        """
        if self._held_at is not None:
            return self._held_at
        now = self._clock()
        return now - self._stalled_s - _stalled_s(now - self._due_at)

    def hold(self, *, held: bool) -> None:
        """Stop or continue `responsive_time`, for a stall outside the event loop."""
        if held:
            self._held_at = self.responsive_time()
        elif (held_at := self._held_at) is not None:
            self._held_at = None
            self._stalled_s += self.responsive_time() - held_at

    async def run(self) -> None:
        """Measure the delay of every tick. Never returns."""
        self._restart()
        try:
            await asyncio.Event().wait()
        finally:
            assert self._timer is not None, "it was set above"
            self._timer.cancel()
            self._timer = None

    def expect_work(self) -> None:
        """Switch to the short interval now, so that the delay caused by a request is measured in full."""
        if self._tick_s != TICK_S and self._timer is not None:
            self._timer.cancel()
            if (now := self._clock()) > self._due_at:
                self.note(now, now - self._due_at, self._cpu_clock() - self._cpu)
            self._restart()

    def _restart(self) -> None:
        self._tick_s, self._window = TICK_S, (self._clock(), self._cpu_clock())
        self._schedule(*self._window)

    def _schedule(self, now: float, cpu: float) -> None:
        pause_s = TICK_S if self._tick_s == TICK_S else until_tick_s(IDLE_TICK_S)
        self._due_at, self._cpu = now + pause_s, cpu
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._tick)

    def _tick(self) -> None:
        now, cpu = self._clock(), self._cpu_clock()
        late_s = max(0.0, now - self._due_at)
        self.note(now, late_s, cpu - self._cpu)
        began, cpu_before = self._window
        if now - began >= IDLE_TICK_S - TICK_S:
            is_busy = late_s >= STALL_S or cpu - cpu_before > _BUSY_SHARE * (now - began)
            self._tick_s, self._window = TICK_S if is_busy else IDLE_TICK_S, (now, cpu)
        self._schedule(now, cpu)

    def note(self, now: float, late_s: float, cpu_s: float) -> None:
        """Record a tick at `now` that was `late_s` late, while the process used `cpu_s` of CPU time."""
        self._stalled_s += _stalled_s(late_s)
        self._due_at = now + self._tick_s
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
