"""Health checks of a task, run by its init inside of the task's namespaces.

    starting ── first success ──► healthy ── `retries` failures in a row ──► unhealthy: the task is stopped

Until the first success checks follow each other quickly, so that a task that is up is soon known to be, and
failures do not count as long as docker would not have checked yet.
"""

from __future__ import annotations

import fcntl
import os
import time

from swarmnet.worker.orchestrator.shim.supervision import HEALTHY

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Sequence
else:
    import _signal as signal  # as shim.py has it

_FIRST_S = 0.1
_LONGEST_OUTPUT = 200
_PIPE_BYTES = 64 * 1024


class Health:
    """What results mean, and when the next check is due. Times are monotonic seconds."""

    def __init__(self, times: Sequence[float], retries: int, now: float) -> None:
        """`times`: interval, timeout, start period, start interval."""
        self._interval_s, self.timeout_s, start_period_s, self._start_interval_s = times
        self._retries = retries
        self._lenient_until = now + max(start_period_s, self._interval_s)
        self._pace_s = _FIRST_S
        self._failures = 0
        self.healthy = False
        self.due = now + _FIRST_S

    def take(self, success: bool, now: float) -> bool:
        """The result of a check. Whether the task is to be given up."""
        self.due = now + self._interval_s
        if success:
            self.healthy, self._failures = True, 0
        elif not self.healthy and now < self._lenient_until:
            self._pace_s = min(2 * self._pace_s, self._start_interval_s)
            self.due = min(now + self._pace_s, max(self._lenient_until, now))
        else:
            self._failures += 1
        return self._failures >= self._retries


class Checks:
    """Runs them. `run` is called in a child of its own, with where its output goes.

    `tell` takes reports: HEALTHY once, or why the task is to be stopped.
    """

    def __init__(self, health: Health, run: Callable[[int], None], tell: Callable[[bytes], None]) -> None:
        self._health, self._run, self._tell = health, run, tell
        self._child = self._output = 0
        self._said = b""
        self._late = self._over = False
        self._kill_at = 0.0

    def deadline(self) -> float | None:
        """When `on_time` has something to do."""
        if self._over:
            return None
        return self._kill_at if self._child else self._health.due

    def on_time(self) -> None:
        if self._child:
            self._late, self._kill_at = True, time.monotonic() + 3600
            _kill_group(self._child)
            return
        self._output, theirs = _signalling_pipe()
        self._said = b""
        self._late, self._kill_at = False, time.monotonic() + self._health.timeout_s
        self._child = os.fork()
        if self._child == 0:
            os.setpgid(0, 0)
            self._run(theirs)
            os._exit(127)
        os.close(theirs)

    def on_output(self) -> None:
        """SIGIO has come. Only the beginning is kept: a check may write without end."""
        if not self._child:
            return
        try:
            self._said = (self._said + os.read(self._output, _PIPE_BYTES))[:_LONGEST_OUTPUT]
        except BlockingIOError:
            return

    def on_exit(self, pid: int, status: int) -> None:
        """A child of init has ended."""
        if pid != self._child:
            return
        self.on_output()
        said = b" ".join(self._said.split())
        os.close(self._output)
        self._child = 0
        was_healthy = self._health.healthy
        if self._health.take(status == 0, time.monotonic()):
            self._over = True
            why = (
                b"it took too long"
                if self._late
                else said or b"exit status %d" % os.waitstatus_to_exitcode(status)
            )
            self._tell(b"unhealthy: " + why)
        elif self._health.healthy and not was_healthy:
            self._tell(HEALTHY)


def _signalling_pipe() -> tuple[int, int]:
    """Its reader gets SIGIO for what is written, and never waits: init waits for signals."""
    reading, writing = os.pipe()
    fcntl.fcntl(reading, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(reading, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    return reading, writing


def _kill_group(leader: int) -> None:
    """Kills the process with those that it started; it alone if it was too late to become their leader."""
    try:
        os.killpg(leader, signal.SIGKILL)
    except ProcessLookupError:
        os.kill(leader, signal.SIGKILL)
