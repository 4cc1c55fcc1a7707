"""Health checks, which a task's keeper runs inside the task's namespaces.

      starting ── first success ──► healthy ── `retries` consecutive failures ──► unhealthy (stopped)

The schedule is docker's. Each check, including the first, waits one interval. While a task is starting and
within its start period, the start interval applies instead, and failures do not count.
"""

import fcntl
import os
import time

from swarmnet.worker.orchestrator.shim.supervision import HEALTHY, STARTING, UNHEALTHY

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Sequence
else:
    import _signal as signal  # avoids importing enum; see shim.py

_EXIT_MARGIN_S = 1.0
"""The time that a task gets to finish exiting, if its exit may be the reason why a check failed."""
MAX_OUTPUT_BYTES = 200
_PIPE_BYTES = 64 * 1024


class Health:
    """A task's health state and the time of its next check, in monotonic seconds."""

    def __init__(self, times: Sequence[float], retries: int, now: float) -> None:
        """Start in the `starting` state. `times` is (interval, timeout, start period, start interval)."""
        self._interval_s, self.timeout_s, start_period_s, self._start_interval_s = times
        self._retries = retries
        self._start_period_end = now + start_period_s
        self._failures = 0
        self.healthy = False
        self.due = self._next_check(now)

    def _is_starting(self, at: float) -> bool:
        return not self.healthy and at < self._start_period_end

    def _next_check(self, now: float) -> float:
        return now + (self._start_interval_s if self._is_starting(now) else self._interval_s)

    def record(self, success: bool, now: float) -> bool:
        """Record the result of the check that was due, and report whether the task is now unhealthy."""
        if success:
            self.healthy, self._failures = True, 0
        elif not self._is_starting(self.due):
            self._failures += 1
        self.due = self._next_check(now)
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
        self._unhealthy = False
        self._kill_at = 0.0
        self._deferred: tuple[float, bytes] | None = None

    def deadline(self) -> float | None:
        """Return the monotonic time at which to call `on_time`, or None once the task is unhealthy."""
        if self._unhealthy:
            return None
        if self._deferred:
            return self._deferred[0]
        return self._kill_at if self._child else self._health.due

    def on_time(self) -> None:
        if self._deferred:
            reason, self._deferred = self._deferred[1], None
            self._record(False, reason)
            return
        if self._child:
            _kill_group(self._child)
            os.close(self._output)
            self._child = 0  # a check that hangs on a dead mount may never exit
            self._record(False, b"the check timed out")
            return
        self._output, write_end = _signalling_pipe()
        self._captured = b""
        self._kill_at = time.monotonic() + self._health.timeout_s
        try:
            self._child = os.fork()
        except OSError as error:  # the task is exiting, or has reached its limit of processes
            os.close(self._output)
            os.close(write_end)
            self._defer_failure(f"cannot start the check: {error.strerror}".encode())
            return
        if self._child == 0:
            os.setsid()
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
        """Handle the exit of a child of the keeper. If it was the check, record and report the result."""
        if pid != self._child:
            return
        self.on_output()
        output = b" ".join(self._captured.split())
        os.close(self._output)
        self._child = 0
        reason = output or b"exit status %d" % os.waitstatus_to_exitcode(status)
        if status == signal.SIGKILL:
            self._defer_failure(reason)
        else:
            self._record(status == 0, reason)

    def _defer_failure(self, reason: bytes) -> None:
        self._deferred = time.monotonic() + _EXIT_MARGIN_S, reason

    def _record(self, success: bool, reason: bytes) -> None:
        was_healthy = self._health.healthy
        if self._health.record(success, time.monotonic()):
            self._unhealthy = True
            self._report(UNHEALTHY + reason)
        elif not was_healthy:
            self._report(HEALTHY if self._health.healthy else STARTING + reason)


def _signalling_pipe() -> tuple[int, int]:
    """Return a pipe whose non-blocking read end raises SIGIO, as the keeper waits only for signals."""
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
