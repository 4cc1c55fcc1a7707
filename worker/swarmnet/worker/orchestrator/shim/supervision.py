"""The shim's main loop, which logs a task's output, receives its health reports and stops it."""

import os
import select
import time

from swarmnet.host.system.libc import check, libc, memfd_create

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Iterable, Mapping

    from swarmnet.worker.orchestrator.shim.log_pace import Pace
    from swarmnet.worker.orchestrator.shim.tasklog import Writer
else:
    import _signal as signal  # avoids importing enum; see shim.py

WAITED_FOR = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGIO)
RELAYS = {number: signal.SIGRTMIN + number for number in range(1, signal.SIGWINCH + 1)}
"""For each signal, the one that makes a keeper send it to its task. Some have another meaning to a keeper."""
KEEPER_SIGNALS = (*WAITED_FOR, *RELAYS.values())
HEALTHY = b"healthy"
STARTING = b"starting: "
UNHEALTHY = b"unhealthy: "
STOPPING = b"stopping"
REPORTS = "reports"
_CHUNK = 64 * 1024
_SFD_CLOEXEC = 0o2000000
_IDLE_MS = 100
"""The idle time after which an incomplete line, such as a prompt, is written to the log."""
MAX_POLL_MS = 3_600_000
"""The cap on one poll(2) timeout. The call accepts at most 24 days, and a grace period may be longer."""
WITHDRAWAL_S = 1.0
"""The time in which an unhealthy task leaves DNS and load balancing, before it gets its stop signal."""


class Reports:
    """A keeper's reports. Workers open `notes` and `alarm` through /proc, as the shim may hang on its log."""

    def __init__(self, to_shim: int) -> None:
        self.to_shim = to_shim
        self.notes = memfd_create("notes")
        """A file with at most one line each for HEALTHY, UNHEALTHY and STOPPING."""
        self.alarm, self._alarm_input = os.pipe()
        """A pipe that stays readable once the task is unhealthy."""

    def note(self, text: bytes) -> None:
        os.write(self.notes, text + b"\n")

    def send(self, text: bytes) -> None:
        if not text.startswith(STARTING):
            self.note(text)
        if text.startswith(UNHEALTHY):
            os.write(self._alarm_input, b"!")
        os.write(self.to_shim, text + b"\n")


class Supervisor:
    """The supervisor of a task's keeper, `init`. The caller must have blocked the WAITED_FOR signals.

    `pipes` maps descriptors to log stream names, or to REPORTS for the health reports. `healthy` is called
    after the first successful health check, and `starting` with the output of each check before it.
    `pace` is None for a task without a CPU limit.
    """

    def __init__(
        self,
        init: int,
        grace_s: float,
        log: Writer,
        pipes: Mapping[int, str],
        *,
        pace: Pace | None,
        healthy: Callable[[], None],
        starting: Callable[[str], None],
    ) -> None:
        self._init, self._grace_s, self._log = init, grace_s, log
        self._pipes, self._healthy, self._starting = dict(pipes), healthy, starting
        self._due: dict[int, float] = {}
        """When each signal that stops the task is to be sent."""
        self._signals = open_signalfd(WAITED_FOR)
        self._pace = pace
        self._poll = select.poll()
        for each in (*pipes, self._signals):
            self._poll.register(each, select.POLLIN)
        self.stopped = False
        """True if the shim was signalled to stop the task."""
        self.unhealthy = ""
        """The health check failure for which the task was stopped, if any."""

    def run(self) -> int:
        """Supervise the task until it exits. Return its exit status, which is 128 + N after signal N."""
        while True:
            for descriptor, _ in self._wait():
                if descriptor in self._pipes:
                    self._read(descriptor)
                elif (code := self._handle_signal()) is not None:
                    self._drain()
                    return code
            for number in [each for each, at in self._due.items() if at <= time.monotonic()]:
                os.kill(self._init, number)
                del self._due[number]

    def _wait(self) -> list[tuple[int, int]]:
        """Wait for descriptors to read. A pause of the log holds up no signal, report or stopping task."""
        if self._pace is not None and not self._due and (pause_s := self._pace.pause_s()):
            urgent = select.poll()
            for each in (self._signals, *(pipe for pipe, name in self._pipes.items() if name == REPORTS)):
                urgent.register(each, select.POLLIN)
            return urgent.poll(pause_s * 1000)
        ready = self._poll.poll(self._timeout_ms())
        if not ready:
            self._log.flush(time.time_ns())
        return ready

    def _timeout_ms(self) -> float | None:
        if self._log.has_partial_line:
            return self._left_ms(_IDLE_MS)
        return self._left_ms(MAX_POLL_MS) if self._due else None

    def _left_ms(self, maximum: float) -> float:
        """Return `maximum`, or the milliseconds until the next signal is due if that is sooner."""
        return min([maximum, *(max(at - time.monotonic(), 0) * 1000 + 1 for at in self._due.values())])

    def _read(self, descriptor: int) -> None:
        data = os.read(descriptor, _CHUNK)
        if self._pipes[descriptor] != REPORTS:
            self._log.feed(self._pipes[descriptor], data, time.time_ns())
        else:
            for report in data.splitlines():
                self._handle_report(report)
        if not data:
            self._poll.unregister(descriptor)
            del self._pipes[descriptor]

    def _handle_report(self, report: bytes) -> None:
        if report == HEALTHY:
            self._healthy()
        elif report.startswith(STARTING):
            self._starting(report.removeprefix(STARTING).decode(errors="replace"))
        else:
            self.unhealthy = report.decode(errors="replace")
            self._stop(WITHDRAWAL_S)

    def _handle_signal(self) -> int | None:
        """Handle one pending signal. Return the task's exit status if it has exited, and otherwise None."""
        info = signal.sigtimedwait(WAITED_FOR, 0)
        if info is not None and info.si_signo == signal.SIGCHLD:
            # The keeper stays a zombie until the result is saved, so that a worker can read its exit status.
            if ended := os.waitid(os.P_PID, self._init, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                return ended.si_status + (0 if ended.si_code == os.CLD_EXITED else 128)
        elif info is not None and info.si_signo != signal.SIGIO and not self.stopped:
            self.stopped = True
            self._stop()
        return None

    def _stop(self, delay_s: float = 0) -> None:
        if not self._due:
            at = time.monotonic() + delay_s
            self._due = {signal.SIGTERM: at, signal.SIGKILL: at + self._grace_s}

    def _drain(self) -> None:
        """Log the output left in the pipes. Do not wait for EOF, as another process may hold them open."""
        for descriptor in list(self._pipes):
            os.set_blocking(descriptor, False)
            try:
                while descriptor in self._pipes:
                    self._read(descriptor)
            except BlockingIOError:
                continue
        self._log.flush(time.time_ns())


def open_signalfd(signals: Iterable[int]) -> int:
    """Return a signalfd that is readable while one of the signals is pending."""
    mask = sum(1 << (number - 1) for number in signals).to_bytes(128, "little")
    return check(libc.signalfd(-1, mask, _SFD_CLOEXEC), "signalfd")
