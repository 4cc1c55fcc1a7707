"""Decides whether this host can start tasks, and warns before its disk is full.

Only the probes decide, never a task's failure, so a broken image or spec cannot mark the node.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum, auto
from functools import partial
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.host.aio.ticks import until_tick_s
from swarmnet.host.system import disk, stalls
from swarmnet.worker.config import Config
from swarmnet.worker.orchestrator import disk_users, host_probes
from swarmnet.worker.orchestrator.host_probes import Cause, Fault

_POLL_S: Final = 5.0
_POLLS_PER_WRITE: Final = 3
_POLLS_PER_ROOT_QUERY: Final = 60
"""The engine starts processes to answer, and its root changes only when it restarts."""
_RECOVERY_S: Final = 4.0
"""How long the probes must succeed before a fault ends, which takes two polls."""
_MARGIN: Final = 1.1
"""The hysteresis: the warning clears only at this multiple of the limit."""
_MEASURE_S: Final = 30.0
_MEASURE_SHARE: Final = 0.02
"""The largest share of the time that repeated searches for the largest task or volume may take."""


class HostHealth:
    """What the supervisor knows of its host. This base has no probes, and is always healthy."""

    @property
    def fault(self) -> str:
        """The reason that no task can start; empty if the host is healthy."""
        return ""

    @property
    def is_stalled(self) -> bool:
        """True if the fault is a stalled disk, on which a start hangs instead of failing."""
        return False

    @property
    def spares_processes(self) -> bool:
        """True if the fault is the engine's, so that only containers cannot start."""
        return False

    async def check(self) -> str:
        """Probe now, with a deadline, and return the fault found. `fault` itself clears only later."""
        return self.fault


class _Depth(IntEnum):
    """How much a round of probes tries. Each depth includes the ones before."""

    LOOK = auto()
    WRITE = auto()
    LAUNCH = auto()


class _EngineRoot:
    """The data root of the engine that runs this node's containers."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.low: dict[Cause, str] = {}
        self._thread = DiskThread(folder, stalls.STALL_TIMEOUT_S)

    async def probe(self, *, writes: bool, recovering: bool) -> Fault | None:
        """Update `low`, and return the disk's fault, if any."""
        try:
            await self._thread.run(partial(self._examine, writes=writes, recovering=recovering))
        except OSError as error:
            return host_probes.fault_of_engine_root(error, self.folder)
        return None

    def _examine(self, *, writes: bool, recovering: bool) -> None:
        if not host_probes.is_engine_root(self.folder):
            self.low = {}
            return
        self.low = _shortages(self.folder, was_low=bool(self.low))
        host_probes.probe_state_directory(self.folder, writes=writes, recovering=recovering)


class ProbedHealth(HostHealth):
    """The verdict of the host's probes. `changed` is called when `conditions` or `warning` change."""

    def __init__(self, config: Config, changed: Callable[[], None]) -> None:
        self._config, self._changed = config, changed
        self._thread = DiskThread(config.state_dir, stalls.STALL_TIMEOUT_S)
        self._needs_shims = not (config.docker_host or config.network_only)
        self._probing = asyncio.Lock()
        self._checked = -math.inf, ""
        """When the last round of `check` began, and its result."""
        self._fault: Fault | None = None
        self._healthy_since = math.inf
        self._low: dict[Cause, str] = {}
        """The limit that space, inodes or both have fallen below."""
        self._largest = ""
        self._engine_root: _EngineRoot | None = None
        self._shortage_changed = asyncio.Event()
        self.conditions: list[types.NodeCondition] = []
        self.warning = ""

    @property
    def fault(self) -> str:
        return self._fault.reason if self._fault else ""

    @property
    def is_stalled(self) -> bool:
        return self._fault is not None and self._fault.cause is Cause.STALL

    @property
    def spares_processes(self) -> bool:
        return self._fault is not None and self._fault.spares_processes

    async def check(self) -> str:
        asked_at = time.monotonic()
        async with self._probing:
            if self._checked[0] < asked_at:  # starts that fail together share a round
                self._checked = time.monotonic(), await self._probe(_Depth.LAUNCH)
            return self._checked[1]

    async def run(self, is_suspect: Callable[[], bool] = lambda: False) -> None:
        """Probe the host until cancelled.

        While `is_suspect`, the polls try a launch too: a task without a sandbox never reaches `check`.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_largest())
            if self._config.docker_host and not self._config.network_only:
                group.create_task(self._follow_engine_root())
            for count in itertools.count():
                async with self._probing:
                    await self._probe(self._depth_of_poll(count, is_suspect=is_suspect()))
                await asyncio.sleep(until_tick_s(_POLL_S))

    def _depth_of_poll(self, count: int, *, is_suspect: bool) -> _Depth:
        if self._fault is not None:
            return _Depth.LAUNCH if self._fault.cause is Cause.PROCESSES else _Depth.WRITE
        if count % _POLLS_PER_WRITE:
            return _Depth.LOOK
        return _Depth.LAUNCH if is_suspect and count else _Depth.WRITE

    async def _probe(self, depth: _Depth) -> str:
        """Run one round, publish the verdict, and return the reason that this round found."""
        before, config = (self._low, self._fault), self._config
        try:
            self._low, found = await self._thread.run(partial(self._examine_disks, depth))
            if found is None and self._engine_root is not None:
                writes, recovering = depth >= _Depth.WRITE, self._fault is not None
                found = await self._engine_root.probe(writes=writes, recovering=recovering)
            if found is None and depth is _Depth.LAUNCH and self._needs_shims:
                found = await DiskThread(config.state_dir, math.inf).run(host_probes.try_launch)
        except OSError as error:
            found = host_probes.fault_of(error, config.state_dir)
        if config.network_only:
            found = None
        if found is not None:
            self._fault, self._healthy_since = found, math.inf
        else:
            self._healthy_since = min(self._healthy_since, now := time.monotonic())
            if now - self._healthy_since >= _RECOVERY_S:
                self._fault = None
        if (self._low, self._fault) != before:
            self._shortage_changed.set()
        self._publish()
        return found.reason if found else ""

    def _examine_disks(self, depth: _Depth) -> tuple[dict[Cause, str], Fault | None]:
        """Return the next `_low`, and the first fault of the state and run directories. Blocks."""
        folder = self._config.state_dir
        low = _shortages(folder, was_low=bool(self._low))
        try:
            if not self._config.network_only:
                writes, recovering = depth >= _Depth.WRITE, self._fault is not None
                host_probes.probe_state_directory(folder, writes=writes, recovering=recovering)
                if writes:
                    host_probes.probe_run_directory(folder := self._config.run_dir)
        except OSError as error:
            return low, host_probes.fault_of(error, folder)
        return low, None

    async def _follow_engine_root(self) -> None:
        """Keep `_engine_root` current. An engine that is silent, perhaps for its disk, keeps its last one."""
        from swarmnet.worker.orchestrator.docker.data_root import ask_data_root  # late: it costs 20 MiB

        for count in itertools.count():
            known = self._engine_root
            is_being_repaired = self.fault or self.warning  # perhaps by moving the root
            if known is None or is_being_repaired or count % _POLLS_PER_ROOT_QUERY == 0:
                folder = await ask_data_root(self._config.docker_host)
                if folder is not None and (known is None or folder != known.folder):
                    self._engine_root = _EngineRoot(folder)
            await asyncio.sleep(until_tick_s(_POLL_S))

    async def _follow_largest(self) -> None:
        """Keep `_largest` current while the disk is short. The search is slow, so no report waits for it."""
        thread, pause_s = DiskThread(self._config.state_dir, math.inf), _MEASURE_S
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s if self._low else None):
                    await self._shortage_changed.wait()
            self._shortage_changed.clear()
            began_at, by_files = time.monotonic(), Cause.SPACE not in self._low
            search = partial(disk_users.describe_largest, self._config.state_dir, by_files=by_files)
            with suppress(OSError):  # no thread starts, which the probes report
                self._largest = await thread.run(search) if self._low else ""
            pause_s = max(_MEASURE_S, (time.monotonic() - began_at) / _MEASURE_SHARE)
            self._publish()

    def _publish(self) -> None:
        before, self.conditions, self.warning = (self.conditions, self.warning), [], ""
        largest = self._largest and f"largest task or volume is {self._largest}"
        if self._low:
            self.warning = _describe_shortages(self._low, self._config.state_dir)
            self.warning += largest and f", where the {largest}"
        elif (root := self._engine_root) is not None and root.low:
            self.warning = _describe_shortages(root.low, root.folder)
        if (fault := self._fault) is not None:
            remedy = (
                f"{fault.remedy} The {largest}." if largest and fault.cause in self._low else fault.remedy
            )
            kind = types.CONDITION_KIND_CANNOT_RUN_TASKS
            subject = f"{fault.reason}\n{remedy}"
            self.conditions = [
                types.NodeCondition(kind=kind, subject=subject, spares_processes=fault.spares_processes)
            ]
        if (self.conditions, self.warning) != before:
            self._changed()


def _shortages(folder: Path, *, was_low: bool) -> dict[Cause, str]:
    """Return the limit that a disk's space, inodes or both have fallen below. Blocks."""
    room, inodes, margin, low = disk.room(folder), disk.inodes(folder), _MARGIN if was_low else 1.0, {}
    if inodes.free < inodes.low * margin:
        low[Cause.INODES] = f"fewer than {inodes.low} inodes"
    if room.free_bytes < room.low_bytes * margin and not inodes.are_used_up:
        low[Cause.SPACE] = f"less than {room.low_bytes >> 20} MiB"
    return low


def _describe_shortages(low: dict[Cause, str], folder: Path) -> str:
    return f"{' and '.join(low.values())} are free on the disk of {folder}"
