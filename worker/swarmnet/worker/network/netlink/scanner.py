"""The thread for work whose cost follows traffic: reading conntrack, and listing a sandbox's connections.

The kernel keeps the entries of all namespaces in one table, so each listing walks those of the whole host.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from enum import IntEnum
from typing import Final

import structlog

log = structlog.get_logger()

_REST_FACTOR: Final = 4
"""Bounds the share of a core that tidying takes."""


class Urgency(IntEnum):
    """The order of jobs."""

    LOOKUP = 0
    """A short job that walks no table."""
    POLICY = 1
    """A walk on which a new rule depends."""
    TRAFFIC = 2
    """A walk that frees flows which lead nowhere."""
    TIDYING = 3
    """A walk that no traffic waits for."""


class Scanner:
    """Runs jobs one at a time, in the namespace in which it was created. Any thread may add one."""

    def __init__(self) -> None:
        self._queues: dict[Urgency, dict[Callable[[], None], None]] = {each: {} for each in Urgency}
        self._waiters: list[tuple[Urgency, Future[None]]] = []
        self._changed = threading.Condition()
        self._rest_until = 0.0
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="scanner", daemon=True)
        self._thread.start()

    def submit(self, urgency: Urgency, job: Callable[[], None]) -> None:
        """Queue a job, unless an equal one waits. A failure is logged, and its owner submits it again."""
        with self._changed:
            self._queues[urgency][job] = None
            self._changed.notify()

    def drained(self, urgency: Urgency = Urgency.TIDYING) -> Future[None]:
        """Return a future that ends once no job of at least this urgency is left."""
        done = Future[None]()
        done.set_running_or_notify_cancel()
        with self._changed:
            self._waiters.append((urgency, done))
            self._changed.notify()
        return done

    def close(self) -> None:
        """Drop the waiting jobs, and wait for the running one."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._thread.join()

    def _run(self) -> None:
        while (taken := self._take()) is not None:
            (urgency, job), began = taken, time.thread_time()
            try:
                job()
            except OSError as error:
                log.warning("failed to clean up connections", reason=str(error))
            except Exception:  # the other jobs must go on
                log.exception("failed to clean up connections")
            if urgency is Urgency.TIDYING:
                self._rest_until = time.monotonic() + (time.thread_time() - began) * _REST_FACTOR
            del taken, job  # a job can hold a socket, and so a namespace

    def _take(self) -> tuple[Urgency, Callable[[], None]] | None:
        with self._changed:
            while not self._is_closed:
                urgency = next((each for each, queue in self._queues.items() if queue), None)
                self._release_waiters(urgency)
                rest_s = self._rest_until - time.monotonic()
                if urgency is None:
                    self._changed.wait()
                elif urgency is Urgency.TIDYING and rest_s > 0:
                    self._changed.wait(rest_s)
                else:
                    job = next(iter(self._queues[urgency]))
                    del self._queues[urgency][job]
                    return urgency, job
            self._release_waiters(None)
        return None

    def _release_waiters(self, next_job: Urgency | None) -> None:
        waiters, self._waiters = self._waiters, []
        for urgency, done in waiters:
            if next_job is None or next_job > urgency:
                done.set_result(None)
            else:
                self._waiters.append((urgency, done))
