"""Health checks, which a task's init runs inside the task's namespaces.

      starting ── first success ──► healthy ── `retries` consecutive failures ──► unhealthy (stopped)

Until the first success, checks run in quick succession so that a ready task is detected early. Failures do
not count before the time at which docker would run its first check.
"""

from __future__ import annotations

import fcntl
import os
import time

from swarmnet.worker.orchestrator.shim.supervision import HEALTHY, STARTING

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Sequence
else:
    import _signal as signal  # avoids importing enum; see shim.py

_FIRST_S = 0.1
MAX_OUTPUT_BYTES = 200
_PIPE_BYTES = 64 * 1024


class Health:
    """A task's health state and the time of its next check, in monotonic seconds."""

    def __init__(self, times: Sequence[float], retries: int, now: float) -> None:
        """Start in the `starting` state. `times` is (interval, timeout, start period, start interval)."""
        self._interval_s, self.timeout_s, start_period_s, self._start_interval_s = times
        self._retries = retries
        self._lenient_until = now + max(start_period_s, self._interval_s)
        self._backoff_s = _FIRST_S
        self._failures = 0
        self.healthy = False
        self.due = now + _FIRST_S

    def record(self, success: bool, now: float) -> bool:
        """Record the result of a check, and report whether the task is now unhealthy."""
        self.due = now + self._interval_s
        if success:
            self.healthy, self._failures = True, 0
        elif not self.healthy and now < self._lenient_until:
            self._backoff_s = min(2 * self._backoff_s, self._start_interval_s)
            self.due = min(now + self._backoff_s, max(self._lenient_until, now))
        else:
            self._failures += 1
        return self._failures >= self._retries


class Checks:
    """The runner of a task's health check processes.

    `run` executes the check in a forked child, given the descriptor for its output. `report` receives
    STARTING with each early failure, HEALTHY once, and the reason if the task becomes unhealthy.
    """

    def __init__(self, health: Health, run: Callable[[int], None], report: Callable[[bytes], None]) -> None:
        self._health, self._run, self._report = health, run, report
        self._child = self._output = 0
        self._captured = b""
        self._timed_out = self._unhealthy = False
        self._kill_at = 0.0

    def deadline(self) -> float | None:
        """Return the monotonic time at which to call `on_time`, or None once the task is unhealthy."""
        if self._unhealthy:
            return None
        return self._kill_at if self._child else self._health.due

    def on_time(self) -> None:
        if self._child:
            self._timed_out, self._kill_at = True, time.monotonic() + 3600
            _kill_group(self._child)
            return
        self._output, write_end = _signalling_pipe()
        self._captured = b""
        self._timed_out, self._kill_at = False, time.monotonic() + self._health.timeout_s
        self._child = os.fork()
        if self._child == 0:
            os.setpgid(0, 0)
            self._run(write_end)
            os._exit(127)
        os.close(write_end)

    def on_output(self) -> None:
        """Read the check's output after SIGIO. Only the start is kept, because the output may be endless."""
        if not self._child:
            return
        try:
            self._captured = (self._captured + os.read(self._output, _PIPE_BYTES))[:MAX_OUTPUT_BYTES]
        except BlockingIOError:
            return

    def on_exit(self, pid: int, status: int) -> None:
        """Handle the exit of a child of init. If it was the check, record and report the result."""
        if pid != self._child:
            return
        self.on_output()
        output = b" ".join(self._captured.split())
        os.close(self._output)
        self._child = 0
        was_healthy = self._health.healthy
        reason = (
            b"the check timed out"
            if self._timed_out
            else output or b"exit status %d" % os.waitstatus_to_exitcode(status)
        )
        if self._health.record(status == 0, time.monotonic()):
            self._unhealthy = True
            self._report(b"unhealthy: " + reason)
        elif not was_healthy:
            self._report(HEALTHY if self._health.healthy else STARTING + reason)


def _signalling_pipe() -> tuple[int, int]:
    """Return a pipe whose non-blocking read end raises SIGIO, because init waits only for signals."""
    reading, writing = os.pipe()
    fcntl.fcntl(reading, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(reading, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    return reading, writing


def _kill_group(leader: int) -> None:
    """Kill a process group, or just `leader` if it has not created its group yet."""
    try:
        os.killpg(leader, signal.SIGKILL)
    except ProcessLookupError:
        os.kill(leader, signal.SIGKILL)
