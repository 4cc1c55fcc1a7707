"""The share of a task's CPU limit that its shim may spend on the log: what the task leaves unused.

A shim that has spent more leaves the output in the pipes for a while, which in turn makes the task wait. In
the task's cgroup, the shim would be throttled together with the stop that it has to deliver, would take CPU
time from health checks, and under cgroup v2 would also count towards the task's memory and processes.
"""

import os
import time

_MIN_SHARE = 0.1
"""The part of the limit that the log always gets, so that a task that uses its whole limit is still heard."""
_BURST_S = 0.25
"""For how long unused CPU time is saved up, and an excess is remembered."""
_PERIOD_S = 0.1
"""The interval at which a pause is reconsidered."""
_BATCH_S = 0.001
"""The CPU time that the shim spends between two readings of the task's usage."""


class Budget:
    """The CPU time that a task and its log may still use. All arguments are running totals in seconds."""

    def __init__(self, cpus: float, now: float, log_s: float, task_s: float) -> None:
        self._cpus = cpus
        self._at, self._used_s = now, log_s + task_s
        self._left_s = cpus * _BURST_S
        self._batch_s = 0.0
        self._charged_s = log_s
        self._resume_at: float | None = None
        """During a pause, the time at which it ends even if the task leaves nothing."""

    def is_due(self, log_s: float) -> bool:
        """Report whether `pause_s` must be asked before more is logged."""
        return self._resume_at is not None or log_s - self._charged_s >= _BATCH_S

    def pause_s(self, now: float, log_s: float, task_s: float) -> float:
        """Charge the usage since the last call. Return how long to wait before asking again, or 0 to log."""
        if self._resume_at is None:
            self._batch_s = log_s - self._charged_s
            self._resume_at = now + self._batch_s / (self._cpus * _MIN_SHARE)
        burst_s = self._cpus * _BURST_S
        left_s = self._left_s + (now - self._at) * self._cpus - (log_s + task_s - self._used_s)
        self._left_s = min(max(left_s, -burst_s - self._batch_s), burst_s)
        self._at, self._used_s, self._charged_s = now, log_s + task_s, log_s
        if self._left_s < 0 and now < self._resume_at:
            return min(self._resume_at - now, _PERIOD_S)
        self._resume_at = None
        return 0


class Pace:
    """The budget of a running shim. `usage` is the cgroup file that counts the task's CPU time, if any."""

    def __init__(self, cpus: float, usage: str) -> None:
        self._usage = os.open(usage, os.O_RDONLY) if usage else -1
        self._task_s = 0.0
        self._budget = Budget(cpus, time.monotonic(), time.process_time(), self._read_task_s())

    def pause_s(self) -> float:
        """Return how long to leave the task's output unread before asking again, or 0 to read it."""
        if not self._budget.is_due(log_s := time.process_time()):
            return 0
        return self._budget.pause_s(time.monotonic(), log_s, self._read_task_s())

    def _read_task_s(self) -> float:
        try:
            words = os.pread(self._usage, 64, 0).split()
        except OSError:  # the host does not count it
            return self._task_s
        is_v2 = words[0] == b"usage_usec"
        self._task_s = int(words[1]) / 10**6 if is_v2 else int(words[0]) / 10**9
        return self._task_s
