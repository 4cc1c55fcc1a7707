"""The thread for work whose cost follows traffic: reading conntrack, and listing a sandbox's connections.

The kernel keeps the entries of all namespaces in one table, so each listing walks those of the whole host.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from enum import IntEnum
from typing import Final, NamedTuple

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


class _Place(NamedTuple):
    """The urgency of a job or a waiter, and its number in the order of arrival."""

    urgency: Urgency
    number: int


class Scanner:
    """Runs jobs one at a time, in the namespace in which it was created. Any thread may add one."""

    def __init__(self) -> None:
        self._queues: dict[Urgency, dict[Callable[[], None], int]] = {each: {} for each in Urgency}
        """The waiting jobs and their numbers. A job that another one submits inherits its number."""
        self._last_number = 0
        self._running: _Place | None = None
        self._waiters: list[tuple[_Place, Future[None]]] = []
        self._admitted = 0
        """The last number that may overtake the oldest waiter's next job. So later jobs cannot starve it."""
        self._changed = threading.Condition()
        self._rest_until = 0.0
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="scanner", daemon=True)
        self._thread.start()

    def submit(self, urgency: Urgency, job: Callable[[], None]) -> None:
        """Queue a job, unless an equal one waits. A failure is logged, and its owner submits it again."""
        with self._changed:
            self._last_number += 1
            parent = self._running if threading.current_thread() is self._thread else None
            number = parent.number if parent else self._last_number
            self._queues[urgency][job] = min(number, self._queues[urgency].get(job, number))
            self._changed.notify()

    def drained(self, urgency: Urgency = Urgency.TIDYING) -> Future[None]:
        """Return a future that ends with the present jobs of at least this urgency, and those they submit."""
        done = Future[None]()
        done.set_running_or_notify_cancel()
        with self._changed:
            self._waiters.append((_Place(urgency, self._last_number), done))
            self._release_waiters()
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
            if self._running and self._waiters and self._running.number <= self._waiters[0][0].number:
                self._admitted = self._last_number
            self._running = None
            while not self._is_closed:
                self._release_waiters()
                limit = max(self._admitted, self._waiters[0][0].number) if self._waiters else math.inf
                jobs = (
                    (of, job) for of, queue in self._queues.items() for job in queue if queue[job] <= limit
                )
                urgency, job = next(jobs, (None, None))
                rest_s = self._rest_until - time.monotonic()
                if urgency is None or job is None:
                    self._changed.wait()
                elif urgency is Urgency.TIDYING and rest_s > 0:
                    self._changed.wait(rest_s)
                else:
                    self._running = _Place(urgency, self._queues[urgency].pop(job))
                    return urgency, job
            self._release_waiters()
        return None

    def _release_waiters(self) -> None:
        waiters, self._waiters = self._waiters, []
        for place, done in waiters:
            if not self._is_closed and any(number <= place.number for number in self._numbers(place.urgency)):
                self._waiters.append((place, done))
            else:
                done.set_result(None)

    def _numbers(self, urgency: Urgency) -> Iterator[int]:
        """Yield the numbers of the unfinished jobs of at least this urgency."""
        if self._running and self._running.urgency <= urgency:
            yield self._running.number
        for each in Urgency:
            if each <= urgency:
                yield from self._queues[each].values()
