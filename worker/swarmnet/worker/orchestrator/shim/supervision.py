"""What a shim does while its task runs: it writes down its output, hears of its health, and stops it."""

from __future__ import annotations

import os
import select
import time

from swarmnet.host.libc import check, libc

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Mapping

    from swarmnet.worker.orchestrator.shim.tasklog import Writer
else:
    import _signal as signal  # as shim.py has it

WAITED_FOR = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGIO)
HEALTHY = b"healthy"
REPORTS = "reports"
_CHUNK = 64 * 1024
_SFD_CLOEXEC = 0o2000000
_IDLE_MS = 100
"""After that the beginning of a line, such as a prompt, is written though its end has not come."""
_LONGEST_MS = 3_600_000
"""poll(2) counts to 24 days, and a grace period may be longer."""


class Supervision:
    """Watches the process `init`, from a process that has the signals above blocked.

    `pipes` bring what the task writes, and are named as the log has it, or REPORTS: what its health checks
    say. `healthy` is called at the first good one.
    """

    def __init__(
        self, init: int, grace_s: float, log: Writer, pipes: Mapping[int, str], healthy: Callable[[], None]
    ) -> None:
        self._init, self._grace_s, self._log = init, grace_s, log
        self._pipes, self._healthy = dict(pipes), healthy
        self._kill_at: float | None = None
        self._signals = signals()
        self._poll = select.poll()
        for each in (*pipes, self._signals):
            self._poll.register(each, select.POLLIN)
        self.stopped = False
        """It was asked to end."""
        self.trouble = ""
        """Why it was made to."""

    def run(self) -> int:
        """The exit status of the task: 128 + its signal, if one ended it."""
        while True:
            ready = self._poll.poll(self._patience_ms())
            if not ready:
                self._log.flush(time.time_ns())
            for descriptor, _ in ready:
                if descriptor in self._pipes:
                    self._read(descriptor)
                elif (code := self._react()) is not None:
                    self._drain()
                    return code
            if self._kill_at is not None and time.monotonic() >= self._kill_at:
                os.kill(self._init, signal.SIGKILL)
                self._kill_at = None

    def _patience_ms(self) -> float | None:
        if self._log.waits:
            return self._left_ms(_IDLE_MS)
        return None if self._kill_at is None else self._left_ms(_LONGEST_MS)

    def _left_ms(self, most: float) -> float:
        """Until the task is killed, if that is before."""
        return (
            most if self._kill_at is None else min(max(self._kill_at - time.monotonic(), 0) * 1000 + 1, most)
        )

    def _read(self, descriptor: int) -> None:
        data = os.read(descriptor, _CHUNK)
        if self._pipes[descriptor] != REPORTS:
            self._log.feed(self._pipes[descriptor], data, time.time_ns())
        elif data == HEALTHY:
            self._healthy()
        elif data:
            self.trouble = data.decode(errors="replace")
            self._stop()
        if not data:
            self._poll.unregister(descriptor)
            del self._pipes[descriptor]

    def _react(self) -> int | None:
        """Reacts to a signal; returns the exit status once the task has ended."""
        info = signal.sigtimedwait(WAITED_FOR, 0)
        if info is not None and info.si_signo == signal.SIGCHLD:
            pid, status = os.waitpid(self._init, os.WNOHANG)
            if pid:
                code = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else 128 - code
        elif info is not None and info.si_signo != signal.SIGIO and not self.stopped:
            self.stopped = True
            self._stop()
        return None

    def _stop(self) -> None:
        if self._kill_at is None:
            os.kill(self._init, signal.SIGTERM)
            self._kill_at = time.monotonic() + self._grace_s

    def _drain(self) -> None:
        """What the task wrote last. If somebody else has its pipes, that is no longer its output."""
        for descriptor in list(self._pipes):
            os.set_blocking(descriptor, False)
            try:
                while descriptor in self._pipes:
                    self._read(descriptor)
            except BlockingIOError:
                continue
        self._log.flush(time.time_ns())


def signals() -> int:
    """A descriptor that is readable while one of them is pending."""
    mask = sum(1 << (number - 1) for number in WAITED_FOR).to_bytes(128, "little")
    return check(libc.signalfd(-1, mask, _SFD_CLOEXEC), "signalfd")
