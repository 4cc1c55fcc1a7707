"""The readers that follow this node's logs, and the holds that keep what they have not read.

A hold is the file log-holds/TASK_ID. While it exists, the task's shim keeps rotated segments within fixed
bounds (shim/tasklog.py), and the worker deletes them once every follower has passed them. A follower that
stops asking loses its hold. The task never waits for one.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.shim import tasklog
from swarmnet.worker.system.threads import Threads

_LEASE_S: Final = 30.0
"""How long a hold outlasts its follower's last read."""
_REMOVAL_WAIT_S: Final = 2.0
"""How long the removal of a task waits for a follower's next read."""
_SWEEP_S: Final = 5.0
_FOLDER: Final = "log-holds"


def hold_path(state_dir: Path, task_id: str) -> Path:
    return state_dir / _FOLDER / task_id


class _Lease(NamedTuple):
    position: int
    read_at: float


class LogFollowers:
    """Each follower's position in each task's log."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._threads = Threads()
        self._leases: dict[str, dict[str, _Lease]] = {}
        """By task and follower."""
        self._held: dict[str, int] = {}
        """The position from which each log is held on disk."""
        self._writing = asyncio.Lock()

    async def advance(self, follower: str, positions: Mapping[str, int | None]) -> None:
        """Keep each task's log from the follower's position on. None means that it needs no more."""
        now = asyncio.get_running_loop().time()
        for task_id, position in positions.items():
            if position is None:
                self._leases.get(task_id, {}).pop(follower, None)
            else:
                self._leases.setdefault(task_id, {})[follower] = _Lease(position, now)
        await self._apply(*positions)

    async def wait_until_read(self, task_id: str) -> None:
        """Wait until no follower is still reading the log of a task that has ended."""
        while self._is_being_read(task_id):  # noqa: ASYNC110 - a follower that has gone gives no sign
            await asyncio.sleep(_REMOVAL_WAIT_S / 20)

    def _is_being_read(self, task_id: str) -> bool:
        recently = asyncio.get_running_loop().time() - _REMOVAL_WAIT_S
        return any(each.read_at > recently for each in self._leases.get(task_id, {}).values())

    async def run(self) -> None:
        """Release the holds of a previous worker process, and then those that expire, until cancelled."""
        async with self._writing:
            await self._threads.run(self._release_leftovers)
        while True:
            await asyncio.sleep(_SWEEP_S)
            oldest = asyncio.get_running_loop().time() - _LEASE_S
            self._leases = {
                task_id: {name: lease for name, lease in leases.items() if lease.read_at > oldest}
                for task_id, leases in self._leases.items()
            }
            await self._apply(*self._leases)

    async def close(self) -> None:
        """Release all holds, as nobody would delete what the shims keep."""
        self._leases.clear()
        with suppress(TimeoutError):  # the disk hangs
            async with asyncio.timeout(_REMOVAL_WAIT_S):
                await self._apply(*self._held)

    async def _apply(self, *task_ids: str) -> None:
        async with self._writing:
            changed: dict[str, int | None] = {}
            for task_id in task_ids:
                position = min(
                    (each.position for each in self._leases.get(task_id, {}).values()), default=None
                )
                if position is None:
                    self._leases.pop(task_id, None)
                if position != self._held.get(task_id):
                    changed[task_id] = position
            if changed:
                await self._threads.run(self._write, changed)

    def _write(self, positions: Mapping[str, int | None]) -> None:
        for task_id, position in positions.items():
            folder, hold = (
                taskdir.directory(self._state_dir, task_id).path,
                hold_path(self._state_dir, task_id),
            )
            with suppress(OSError):  # on a full disk, the follower is told what it has missed
                if position is None:
                    self._held.pop(task_id, None)
                    tasklog.release(str(folder), str(hold))
                    continue
                if task_id not in self._held:
                    hold.parent.mkdir(mode=0o700, exist_ok=True)
                    hold.touch(0o600)
                self._held[task_id] = position
                tasklog.trim(str(folder), str(hold), position)

    def _release_leftovers(self) -> None:
        with suppress(OSError):
            names = {each.name for each in (self._state_dir / _FOLDER).iterdir()}
            self._write(dict.fromkeys(names - self._held.keys()))
