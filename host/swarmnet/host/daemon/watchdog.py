"""Keep-alive messages for systemd's watchdog, which restarts a hung daemon but not a slow one.

A thread of its own sends them, for as long as each watched event loop runs a callback within the timeout.
Time in which the process waits for a CPU or a disk does not count. If the whole process stops, so do the
messages.
"""

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, TypeAlias

from swarmnet.host.daemon.systemd import notify

Submit: TypeAlias = Callable[[Callable[[], None]], object]
"""Schedules a callback on an event loop, from another thread."""

_TIMEOUT_S: Final = 30.0
_TICKS_PER_TIMEOUT: Final = 10
_SLOW_HOST_FACTOR: Final = 10
"""Lengthens systemd's timeout on a host so slow that even the watchdog's thread may not get to run."""
_WORKING_SHARE: Final = 0.02
_MAX_START_CPU_S: Final = 600.0


class Usage(NamedTuple):
    """One reading of the clock and of the scheduler's accounts for this process."""

    at: float
    cpu_s: float
    queued_s: dict[str, float]
    """The time that each thread has waited for a CPU."""
    waits_for_disk: bool
    runnable: set[tuple[str, int]]
    """The threads that want a CPU, with the CPU time that each has had."""

    def lost_since(self, earlier: Usage) -> float:
        """Return the seconds since `earlier` in which the host held the process up."""
        queued_s = sum(max(total - earlier.queued_s.get(id_, 0), 0) for id_, total in self.queued_s.items())
        # The kernel accounts for a wait only when it ends.
        is_starved = not self.runnable.isdisjoint(earlier.runnable)
        return min(self.at - earlier.at, math.inf if self.waits_for_disk or is_starved else queued_s)


def read_usage() -> Usage:
    queued_s, waits_for_disk, runnable = {}, False, set()
    with suppress(OSError):  # out of descriptors
        for id_ in os.listdir("/proc/self/task"):
            with suppress(OSError, IndexError):  # the thread has ended, or the kernel keeps no statistics
                with open(f"/proc/self/task/{id_}/stat", "rb", buffering=0) as file:
                    state = file.read().rpartition(b") ")[2][:1]
                waits_for_disk |= state == b"D"
                with open(f"/proc/self/task/{id_}/schedstat", "rb", buffering=0) as file:
                    times_ns = list(map(int, file.read().split()))
                queued_s[id_] = times_ns[1] / 1e9
                if state == b"R" and times_ns[0]:
                    runnable.add((id_, times_ns[0]))
    return Usage(time.monotonic(), time.process_time(), queued_s, waits_for_disk, runnable)


class _Loop:
    """A watched event loop. Create it on the loop's thread."""

    def __init__(self, submit: Submit) -> None:
        self.thread = threading.current_thread()
        self._submit, self._answered, self._silent_s = submit, threading.Event(), 0.0
        self._answered.set()

    def probe(self, elapsed_s: float) -> float:
        """Return for how long the loop has left a callback waiting, and give it a new one if it has not."""
        if self._answered.is_set():
            self._answered.clear()
            self._silent_s = 0.0
            with suppress(RuntimeError):  # the loop has just closed
                self._submit(self._answered.set)
        else:
            self._silent_s += elapsed_s
        return self._silent_s


class Watchdog:
    """The process's side of systemd's watchdog and start timeout."""

    def __init__(self) -> None:
        self._loops: set[_Loop] = set()
        self._timeout_s = 0.0
        self._is_ready = False

    def start(self, environment: MutableMapping[str, str]) -> None:
        """Start the thread if the unit asks for a watchdog, and hide that request from child processes."""
        owner, timeout_us = environment.pop("WATCHDOG_PID", ""), environment.pop("WATCHDOG_USEC", "")
        is_requested = environment.pop("SWARMNET_WATCHDOG", "") == "1"
        if timeout_us.isdecimal() and owner in ("", str(os.getpid())):
            self._timeout_s = int(timeout_us) / 1e6
        elif is_requested:
            self._timeout_s = _TIMEOUT_S
        if self._timeout_s > threading.TIMEOUT_MAX:  # WatchdogSec=infinity
            self._timeout_s = 0.0
        if self._timeout_s:
            threading.Thread(target=self._run, name="watchdog", daemon=True).start()

    def report_ready(self, submit: Submit) -> None:
        """Tell systemd that the daemon has started, and watch the calling thread's loop from now on."""
        self._loops.add(_Loop(submit))
        notify("READY=1")
        if self._timeout_s:
            _keep_alive(self._timeout_s)
        self._is_ready = True

    @contextmanager
    def watching(self, submit: Submit) -> Iterator[None]:
        """Watch a further event loop, which the calling thread runs inside the block."""
        self._loops.add(loop := _Loop(submit))
        try:
            yield
        finally:
            self._loops.remove(loop)

    def _run(self) -> None:
        tick_s, now, slow_until = self._timeout_s / _TICKS_PER_TIMEOUT, read_usage(), 0.0
        while True:
            time.sleep(tick_s)
            before, now = now, read_usage()
            lost_s = now.lost_since(before)
            if not self._is_ready:
                is_working = now.cpu_s - before.cpu_s + lost_s > _WORKING_SHARE * tick_s
                if is_working and now.cpu_s < _MAX_START_CPU_S:
                    _send(f"EXTEND_TIMEOUT_USEC={3 * self._timeout_s * 1e6:.0f}")
                continue
            for loop in self._loops.copy():
                if loop.probe(min(now.at - before.at - lost_s, tick_s)) >= self._timeout_s - tick_s:
                    _keep_alive(tick_s / 2)  # first, because the hung thread may hold the log's lock
                    _log_hang(loop.thread)
                    return
            if now.at - before.at > 2 * tick_s:
                slow_until = now.at + self._timeout_s
            _keep_alive(self._timeout_s * (_SLOW_HOST_FACTOR if now.at < slow_until else 1))


def _keep_alive(timeout_s: float) -> None:
    _send(f"WATCHDOG_USEC={timeout_s * 1e6:.0f}\nWATCHDOG=1")


def _send(state: str) -> None:
    with suppress(OSError):  # systemd is re-executing; the next tick tries again
        notify(state)


def _log_hang(thread: threading.Thread) -> None:
    import traceback

    import structlog  # imported late: a starting worker answers DNS queries first

    frames = traceback.walk_stack(sys._current_frames().get(thread.ident or 0))  # noqa: SLF001 - documented
    stack = [f"{frame.f_code.co_filename}:{line}" for frame, line in frames]
    log = structlog.get_logger()
    log.error("daemon is hung", thread=thread.name, frames=stack)


WATCHDOG: Final = Watchdog()
