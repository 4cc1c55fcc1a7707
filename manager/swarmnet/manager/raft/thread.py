"""The Raft thread, whose own event loop runs Raft and its connections and may block on the disk."""

import asyncio
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

import uvloop

from swarmnet.host.daemon.watchdog import WATCHDOG

T = TypeVar("T")
_ITERATIONS: Final = 10
_RESOLUTION_S: Final = 0.001
"""uvloop rounds to whole milliseconds; adding one keeps timers from firing early."""
_REARM_S: Final = 0.1

_STALL_S: Final = 0.2
"""A step that is later than this means that the thread was starved or the host was paused."""


def call_on_loop(loop: asyncio.AbstractEventLoop, action: Callable[[], None]) -> None:
    """Schedule `action` on `loop` from any thread. Do nothing if the loop is closed."""
    if not loop.is_closed():
        loop.call_soon_threadsafe(action)


class RaftThread:
    """A thread with its own event loop for Raft. Call `start` and `stop` from another event loop."""

    loop: asyncio.AbstractEventLoop

    def __init__(self) -> None:
        self._thread = threading.Thread(target=self._run, name="raft", daemon=True)

    @property
    def running(self) -> bool:
        return self._thread.is_alive()

    def start(self) -> None:
        self.loop = uvloop.new_event_loop()
        self._thread.start()

    async def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the Raft thread and return its result."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.loop))

    def post(self, action: Callable[[], None]) -> None:
        """Schedule `action` on the Raft thread, in order, from any thread. Do nothing once it has stopped."""
        call_on_loop(self.loop, action)

    async def stop(self) -> None:
        if self.running:
            self.loop.call_soon_threadsafe(self.loop.stop)
            await asyncio.to_thread(self._thread.join)

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        _raise_priority()
        try:
            with WATCHDOG.watching(self.post):
                self.loop.run_forever()
            self.loop.run_until_complete(_run_pending_callbacks())
        finally:
            self.loop.close()


def _raise_priority() -> None:
    """Give this thread real-time priority if permitted, so that load on the host cannot delay Raft.

    The thread uses little CPU, and its children do not inherit the priority.
    """
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(1))


async def _run_pending_callbacks() -> None:
    """Run a few loop iterations, so that closed connections get their callbacks."""
    for _ in range(_ITERATIONS):
        await asyncio.sleep(0)


class StepScheduler(Protocol):
    """The interface through which the engine schedules its steps."""

    def wake(self) -> None: ...
    def wake_local(self) -> None: ...
    def run(self) -> None: ...
    def stop(self) -> None: ...


class NullScheduler:
    """A pacer that schedules nothing, for callers that run the steps themselves."""

    def wake(self) -> None: ...
    def wake_local(self) -> None: ...
    def run(self) -> None: ...
    def stop(self) -> None: ...


class StepBatch:
    """Batches the calls to the Raft thread from one event loop iteration, so one Raft step handles them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, submit: Callable[..., None]) -> None:
        self._loop = loop
        self._submit = submit
        self._actions: list[Callable[[], None]] = []

    def add(self, action: Callable[[], None]) -> None:
        if not self._actions:
            self._loop.call_soon(self._flush)
        self._actions.append(action)

    def _flush(self) -> None:
        actions, self._actions = self._actions, []
        self._submit(*actions)


class Pacer:
    """Schedules runs of the Raft engine's `step`: when work arrives, or after the delay that it returns."""

    def __init__(
        self,
        thread: RaftThread,
        step: Callable[[], float | None],
        on_stall: Callable[[float], None],
    ) -> None:
        """`on_stall` is called with the delay in seconds before a step that runs much too late."""
        self._thread = thread
        self._step = step
        self._on_stall = on_stall
        self._woken = False
        self._due_at = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._armed_at = 0.0
        self._timer_for = math.inf
        """The deadline for which the timer was set."""

    def wake(self) -> None:
        """Schedule a step. Thread-safe."""
        if not self._woken:
            self._woken = True
            self._thread.post(self._run_if_woken)

    def wake_local(self) -> None:
        """Schedule a step from the Raft thread, to run after the other events that are already pending."""
        if not self._woken:
            self._woken = True
            self._thread.loop.call_soon(self._run_if_woken)

    def run(self) -> None:
        """Run one step of the Raft engine now. Raft thread only."""
        self._woken = False
        if (late_s := time.monotonic() - self._due_at) > _STALL_S:
            self._on_stall(late_s)
        pause_s = self._step()
        self._due_at = math.inf if pause_s is None else time.monotonic() + pause_s
        self._set_timer()

    def stop(self) -> None:
        """Stop running steps. Raft thread only."""
        self._step = lambda: None
        self._due_at = math.inf
        if self._timer is not None:
            self._timer.cancel()

    def _run_if_woken(self) -> None:
        if self._woken:  # otherwise another step has already done the work
            self.run()

    def _set_timer(self) -> None:
        """Arm the timer for the next Raft step.

        Under load, a timer that fires too early costs less than re-arming at every step. When idle, the extra
        wake-up costs more.
        """
        now = time.monotonic()
        if self._timer is not None and (self._due_at < self._timer_for or now > self._armed_at + _REARM_S):
            self._timer.cancel()
            self._timer = None
        if self._timer is None and self._due_at < math.inf:
            self._timer_for, self._armed_at = self._due_at, now
            pause_s = self._due_at - now + _RESOLUTION_S
            self._timer = self._thread.loop.call_later(pause_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if time.monotonic() >= self._due_at:
            self.run()
        else:
            self._set_timer()
