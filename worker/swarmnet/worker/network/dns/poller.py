"""The event loop of the DNS thread: epoll, timers, and calls from other threads.

One iteration of asyncio's loop costs more than a whole DNS answer.
"""

import heapq
import os
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Final, TypeAlias

import structlog

from swarmnet.host.daemon.watchdog import WATCHDOG

log = structlog.get_logger()

Callback: TypeAlias = Callable[[], object]
_MAX_EVENTS: Final = 8
"""Few enough that the list of events is a block that glibc frees cheaply, without consolidating its heap."""


class Poller:
    """Runs callbacks on its own thread. Other threads may call only `submit` and `stop`.

    Ready sockets take turns. A callback must tolerate being called when its socket is not ready.
    If a `watched` poller hangs, the watchdog restarts the worker.
    """

    def __init__(self, *, watched: bool = False) -> None:
        self._epoll = select.epoll()
        self._wakeup = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_SEMAPHORE)
        self._epoll.register(self._wakeup, select.EPOLLIN)
        self._handlers: dict[int, Callback] = {self._wakeup: self._run_submitted}
        self._submitted: deque[Callback] = deque()
        self._timers: list[tuple[float, int, Callback]] = []
        self._order = count()
        self._lock, self._stopped = threading.Lock(), False
        # Not `_thread`: mypyc would make that a C keyword.
        self._runner = threading.Thread(
            target=self._run_watched if watched else self._run, name="dns", daemon=True
        )
        self._runner.start()

    def submit(self, callback: Callback) -> None:
        """Run a callback on the poller's thread, unless that has stopped."""
        with self._lock:
            if not self._stopped:
                self._submitted.append(callback)
                os.eventfd_write(self._wakeup, 1)

    def stop(self) -> None:
        """Run the callbacks submitted so far, and wait for the thread to end."""
        self.submit(self._handlers.clear)
        self._runner.join()
        with self._lock:
            self._stopped = True
        self._epoll.close()
        os.close(self._wakeup)

    def watch(self, sock: socket.socket, callback: Callback, events: int = select.EPOLLIN) -> None:
        """Call `callback` whenever the socket is ready, replacing any earlier callback."""
        if (descriptor := sock.fileno()) in self._handlers:
            self._epoll.modify(descriptor, events)
        else:
            self._epoll.register(descriptor, events)
        self._handlers[descriptor] = callback

    def unwatch(self, sock: socket.socket) -> None:
        if self._handlers.pop(descriptor := sock.fileno(), None):
            self._epoll.unregister(descriptor)

    def close(self, sock: socket.socket) -> None:
        self.unwatch(sock)  # closing is not enough while systemd or a forked child holds a copy
        sock.close()

    def call_later(self, delay_s: float, callback: Callback) -> None:
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), callback))

    def _run_watched(self) -> None:
        with WATCHDOG.watching(self.submit):
            self._run()

    def _run(self) -> None:
        poll, handlers, timers = self._epoll.poll, self._handlers, self._timers
        while handlers:
            try:
                if not timers:
                    timeout_s = None
                elif (timeout_s := timers[0][0] - time.monotonic()) <= 0:
                    heapq.heappop(timers)[2]()
                    continue
                for descriptor, _ in poll(timeout_s, _MAX_EVENTS):
                    if descriptor in handlers:
                        handlers[descriptor]()
            except Exception:  # one query must not end DNS for all tasks
                log.exception("failed to handle a DNS query")

    def _run_submitted(self) -> None:
        os.eventfd_read(self._wakeup)
        self._submitted.popleft()()
