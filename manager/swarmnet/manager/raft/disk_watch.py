"""Detects a stalled or read-only disk from the event loop, without ever waiting for that disk.

Delays are counted in checks, not in seconds, so a starved or paused process sees no stall.
"""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from swarmnet.host.system.disk import DiskSpace, room
from swarmnet.manager.raft.status import DiskFault, RaftStatus
from swarmnet.manager.raft.storage.directory import LOCK_FILE, Sizes, sizes
from swarmnet.manager.raft.thread import call_on_loop

CHECK_S: Final = 1.0
_STALL_CHECKS: Final = 10
_REPLACED_CHECKS: Final = 4
"""The limit for the Raft thread of a leader with followers, which have elected another by then."""
_PROBE_CHECKS: Final = 10
"""The interval between test writes. An idle Raft writes nothing, and would notice no fault."""
_WAIT_S: Final = 2.0


class DiskWatch:
    """The state of the disk under a Raft directory. `status`, `sizes` and `space` are the last known values.

    `ask_status` asks the Raft thread to pass its status to a callback on the event loop.
    """

    def __init__(self, directory: Path, ask_status: Callable[[Callable[[RaftStatus], None]], None]) -> None:
        self.fault: DiskFault | None = None
        self.status = RaftStatus(0, False, None, 0, 0, 0, 0, 0, 0, {})
        self.sizes = Sizes(0, 0)
        self.space: DiskSpace | None = None
        self._directory = directory
        self._ask_status = ask_status
        self._checks = 0
        self._asked_at: int | None = None
        self._probed_at = 0
        self._is_read_only = False
        self._probe = _Job(self._write)
        self._measurement = _Job(self._measure)

    @property
    def is_blocked(self) -> bool:
        """True if the Raft thread has not answered since the check before the last."""
        return self._asked_at is not None and self._asked_at < self._checks

    def check(self, *, has_followers: bool) -> None:
        """Update `fault`. Call this every CHECK_S."""
        self._checks = now = self._checks + 1
        if (asked_at := self._asked_at) is None:
            self._asked_at = asked_at = now
            self._ask_status(self._record_status)
        if not self._probe.is_running and (self._is_read_only or now - self._probed_at >= _PROBE_CHECKS):
            self._probed_at = now
            self._probe.start()
        is_stalled = now - asked_at >= (_REPLACED_CHECKS if has_followers else _STALL_CHECKS)
        is_stalled |= self._probe.is_running and now - self._probed_at >= _STALL_CHECKS
        self.fault = DiskFault.READ_ONLY if self._is_read_only else DiskFault.STALLED if is_stalled else None

    async def measure(self) -> None:
        """Update `sizes` and `space`, unless the disk does not answer."""
        await asyncio.wait([self._measurement.start()], timeout=0 if self.fault else _WAIT_S)

    async def wait_while_read_only(self) -> None:
        await asyncio.wait([self._probe.start()], timeout=_WAIT_S)
        while self._is_read_only:
            await asyncio.sleep(CHECK_S)
            self._probe.start()

    def _record_status(self, status: RaftStatus) -> None:
        self.status, self._asked_at = status, None

    def _write(self) -> None:
        try:
            with (self._directory / LOCK_FILE).open("r+b", buffering=0) as file:
                file.write(b"\n")
                os.fdatasync(file.fileno())
        except OSError as error:  # Raft's own writes deal with the other errors
            self._is_read_only = error.errno in (errno.EROFS, errno.EPERM)  # EPERM: immutable files
        else:
            self._is_read_only = False

    def _measure(self) -> None:
        with suppress(OSError):
            self.sizes, self.space = sizes(self._directory), room(self._directory)


class _Job:
    """Blocking work that occupies at most one thread, however long the disk stalls."""

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self._done: asyncio.Future[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._done is not None and not self._done.done()

    def start(self) -> asyncio.Future[None]:
        """Start the work unless it is running, and return a future for its end."""
        if self._done is None or self._done.done():
            self._done = asyncio.get_running_loop().create_future()
            try:
                threading.Thread(target=self._run, args=(self._done,), name="raft-disk", daemon=True).start()
            except RuntimeError:  # the host is out of threads, which says nothing about the disk
                self._done.set_result(None)
        return self._done

    def _run(self, done: asyncio.Future[None]) -> None:
        try:
            self._work()
        finally:
            call_on_loop(done.get_loop(), partial(done.set_result, None))
