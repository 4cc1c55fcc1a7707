"""Detects a stalled or read-only disk from the event loop, without ever waiting for that disk.

`DiskThread` judges the test writes. The Raft thread's delay is counted in checks, not in seconds, so a
starved or paused process sees no stall.
"""

import asyncio
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.system import stalls
from swarmnet.host.system.disk import DiskSpace, room
from swarmnet.manager.raft.status import DiskFault, RaftStatus
from swarmnet.manager.raft.storage.directory import LOCK_FILE, Sizes, sizes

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
        self._write_fault: DiskFault | None = None
        self._probe: asyncio.Task[None] | None = None
        self._writes, self._measurements = (
            DiskThread(directory, stalls.STALL_TIMEOUT_S),
            DiskThread(directory),
        )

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
        is_due = self._write_fault or now - self._probed_at >= _PROBE_CHECKS
        if is_due and (self._probe is None or self._probe.done()):
            self._probed_at, self._probe = now, asyncio.create_task(self._try_write())
        is_stalled = now - asked_at >= (_REPLACED_CHECKS if has_followers else _STALL_CHECKS)
        self.fault = self._write_fault or (DiskFault.STALLED if is_stalled else None)

    async def measure(self) -> None:
        """Update `sizes` and `space`, unless the disk does not answer."""
        with suppress(OSError):  # which includes the timeout
            async with asyncio.timeout(0 if self.fault else _WAIT_S):
                await self._measurements.run(self._measure)

    async def wait_while_read_only(self) -> None:
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._try_write(), _WAIT_S)
            if self._write_fault is not DiskFault.READ_ONLY:
                return
            await asyncio.sleep(CHECK_S)

    def _record_status(self, status: RaftStatus) -> None:
        self.status, self._asked_at = status, None

    async def _try_write(self) -> None:
        try:
            await self._writes.run(self._write)
        except stalls.Stalled:
            self._write_fault = DiskFault.STALLED
        except OSError as error:  # Raft's own writes deal with the other errors
            is_read_only = error.errno in (errno.EROFS, errno.EPERM)  # EPERM: immutable files
            self._write_fault = DiskFault.READ_ONLY if is_read_only else None
        else:
            self._write_fault = None

    def _write(self) -> None:
        with (self._directory / LOCK_FILE).open("r+b", buffering=0) as file:
            file.write(b"\n")
            os.fdatasync(file.fileno())

    def _measure(self) -> None:
        self.sizes, self.space = sizes(self._directory), room(self._directory)
