"""The worker's report of its storage. Its file stays when the node leaves a swarm, as the volumes do."""

import asyncio
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.api.v1.volumes_pb2 import NodeVolumes, VolumesQuestion
from swarmnet.core.limits import NODE_DESCRIPTION_BYTES
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.slots.volumes import records
from swarmnet.core.orchestrator.storage import Storage, holds_slot, location_of
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.aio.jobs import Jobs
from swarmnet.host.system.files import replace_file
from swarmnet.worker.orchestrator.executors import Executors

log = structlog.get_logger()

_SCAN_S: Final = 30.0
"""The interval of the scans that find changes by other programs."""
_PAUSE_S: Final = 0.2
"""The shortest interval. Each changed report costs the managers a write."""
_LOOK_S: Final = 5.0
"""How long a scan waits to see whether a missing volume has its files again."""
_CLOCK_TICK_S: Final = 0.01
"""How far files' times can lag behind the clock."""
_OTHER_HELLO_BYTES: Final = 12 * 1024


class VolumeWatch:
    """Scans the executors' volumes when tasks change. `changed` is called when the report has changed."""

    def __init__(self, file: Path, executors: Executors, changed: Callable[[], None]) -> None:
        self._executors, self._changed = executors, changed
        self._records = types.VolumeReport()
        try:
            self._records = types.VolumeReport.FromString(file.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, DecodeError) as error:
            log.warning("cannot read which slots last used the volumes", error=str(error))
        self._writer = BackgroundWriter(partial(replace_file, file), self._records.SerializeToString())
        self._tasks: list[types.Task] = []
        self._unscanned: dict[str, records.Started] = {}
        """The tasks that ran since the last scan, which may be gone by the next."""
        self._storage: dict[str, dict[int, Storage]] = {}
        """What each started task's mounts have turned out to be so far, by their index."""
        self._unused: dict[records.Key, Storage] = {}
        """The same for the engine's bound volumes. A shared one is no copy to choose from."""
        self._directories: dict[str, list[types.Mount]] = {}
        """The writable bind mounts of each task that may still have processes."""
        self._contents: dict[str, types.Content.ValueType] = {}
        """What those were found to hold since the last scan, by location."""
        self._jobs = Jobs()
        self._seen: object = None
        self._due = asyncio.Event()
        self._scanning = asyncio.Lock()

    def report(self, capabilities: types.NodeCapabilities) -> None:
        """Add the storage to the capabilities, and leave room for the rest of a hello."""
        room_bytes = NODE_DESCRIPTION_BYTES - _OTHER_HELLO_BYTES - capabilities.ByteSize()
        capabilities.volumes.CopyFrom(records.report(self._records, room_bytes))

    def in_use(self, report: types.VolumeReport) -> list[str]:
        """Return the names of the volumes that one of their recorded slots runs on now."""
        live = {(claim.name, name) for claim in self._executors.claims().values() for name in claim.volumes}
        users = ((f"{user.service}.{user.slot}", each.name) for each in report.copies for user in each.users)
        return sorted({name for _, name in live.intersection(users)})

    def assigned(self, tasks: Iterable[types.Task]) -> None:
        self._tasks = [each for each in tasks if each.service_id and any(e.source for e in each.spec.mounts)]
        kept = self._storage.keys() & {each.meta.id for each in self._tasks}
        self._storage = {task_id: self._storage[task_id] for task_id in kept}
        self.review()

    def review(self) -> None:
        """Request a scan if a task with mounts has changed, or the engine has come or gone."""
        statuses = self._executors.statuses() if self._tasks else {}
        tasks = [(each.meta.id, each.spec.stateful, statuses.get(each.meta.id)) for each in self._tasks]
        running = [self._executors.is_alive(each.task_id) for each in self._records.running]
        if (seen := (tasks, running, self._executors.names)) != self._seen:
            self._seen = seen
            self._unscanned |= self._started()
            self._keep(self._records)  # a scan may wait for a disk or an engine
            self._due.set()

    async def manage(self, question: VolumesQuestion) -> NodeVolumes:
        """Answer a manager's query. The report of a removal precedes the answer."""
        answer = await self._executors.manage_volumes(question)
        if question.remove:
            await self._scan(removed=question)
        return answer

    async def run(self) -> None:
        try:
            self._keep(self._records)
            self._jobs.start(self._executors.watch_engine_volumes(self._due.set))
            while True:
                self._due.clear()
                await self._scan()
                await asyncio.sleep(_PAUSE_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_SCAN_S):
                        await self._due.wait()
        finally:
            await self._jobs.cancel()
            await self._writer.close()

    async def _scan(self, removed: VolumesQuestion | None = None) -> None:
        async with self._scanning:
            started, self._unscanned = list((self._unscanned | self._started()).values()), {}
            known = types.VolumeReport(
                copies=[each for each in self._records.copies if not _is_removed(each, removed)],
                missing=[each for each in self._records.missing if not _is_removed(each, removed)],
                mounts=self._records.mounts,
            )
            in_engine, out_of_reach = await self._list_engine(known)
            found = await self._list_processes(known, started) | in_engine.keys()
            found -= await self._review_returned(known, found, started)
            scanned = records.updated(known, found, started)
            scanned.out_of_reach.extend(out_of_reach)
            for record in scanned.copies:
                key = records.key_of(record)
                record.storage = record.storage or self._unused.get(key, types.STORAGE_UNSPECIFIED)
                if listed := in_engine.get(key):
                    record.foreign, record.container = listed.foreign and not record.users, listed.container
            for record in scanned.missing:
                record.missing_since = record.missing_since or time.time() - _CLOCK_TICK_S
            self._review_directories(scanned)
            self._keep(scanned)

    def _review_directories(self, scanned: types.VolumeReport) -> None:
        """Record what bind mounts hold. None is empty while it has a task, which may write as it stops."""
        for task_id in [each for each in self._directories if not self._executors.is_alive(each)]:
            for mount in self._directories.pop(task_id):
                self._jobs.start(self._look_into(mount))
        in_use = {location_of(mount) for mounts in self._directories.values() for mount in mounts}
        for record in scanned.mounts:
            content = self._contents.pop(record.name, record.content)
            is_early = content == types.CONTENT_EMPTY and record.name in in_use
            record.content = types.CONTENT_FILES if is_early else content

    async def _look_into(self, mount: types.Mount) -> None:
        self._contents[location_of(mount)] = await self._executors.storage.content(mount.source)
        self._due.set()

    async def _list_processes(
        self, known: types.VolumeReport, started: Iterable[records.Started]
    ) -> set[records.Key]:
        used = {each.name for each in known.copies}.union(*(local_volumes(e.task.spec) for e in started))
        if (names := await self._executors.process_volumes(used)) is None:
            names = [each.name for each in known.copies if not each.docker]  # silence is no removal
        return {records.Key(name, docker=False) for name in names}

    async def _list_engine(
        self, known: types.VolumeReport
    ) -> tuple[dict[records.Key, types.VolumeCopy], list[types.VolumeCopy]]:
        """Return the engine's volumes that tasks can mount, and those that are out of their reach."""
        listed = await self._executors.engine_copies()
        if self._executors.is_engine_out_of_reach:
            plain = self._records.out_of_reach if listed is None else (e for e in listed if not e.bound)
            return {}, [types.VolumeCopy(name=e.name, docker=True, foreign=True) for e in plain]
        if listed is None:
            listed = [each for each in known.copies if each.docker]
        else:
            self._follow_bound({records.key_of(each) for each in listed if each.bound})
        return {records.key_of(each): each for each in listed}, []

    async def _review_returned(
        self, known: types.VolumeReport, found: Collection[records.Key], started: Iterable[records.Started]
    ) -> set[records.Key]:
        """Mark the missing volumes that are being refilled. Return those that a guest has left empty."""
        returned, empty = set(found) - records.written_volumes(started), set[records.Key]()
        for record in known.missing:
            if (key := records.key_of(record)) in returned:
                changed_at = None
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LOOK_S):
                        changed_at = await self._executors.storage.oldest_change(key.name, docker=key.docker)
                if changed_at is None:
                    empty.add(key)
                else:  # a disk that is mounted again brings older files
                    record.refilled = changed_at >= record.missing_since
        return empty

    def _keep(self, scanned: types.VolumeReport) -> None:
        """Store these records, with the stateful tasks that may have processes now."""
        before, self._records = self._records, records.with_running(scanned, self._running(scanned))
        if self._records != before:
            self._writer.keep(self._records.SerializeToString())
            self._changed()

    def _running(self, scanned: types.VolumeReport) -> list[types.RunningSlot]:
        """Return the live stateful tasks, also those that are no longer assigned and are still stopping."""
        slots = {each.task_id: each for each in self._records.running}
        for task in self._tasks:
            slots.pop(task.meta.id, None)
            if (slot := records.running_slot(task, scanned)) is not None:
                slots[task.meta.id] = slot
        alive = self._executors.claims() if slots else {}
        return [slots[task_id] for task_id in sorted(slots) if task_id in alive]

    def _started(self) -> dict[str, records.Started]:
        statuses, containers = self._executors.statuses(), self._executors.container_ids()
        return {
            task.meta.id: records.Started(task, task.meta.id in containers, self._storage_of(task))
            for task in self._tasks
            if is_wanted(task) and _has_started(statuses.get(task.meta.id))
        }

    def _storage_of(self, task: types.Task) -> dict[int, Storage]:
        """Return what is known of a task's mounts. They are examined once it has made them appear."""
        if task.meta.id not in self._storage:
            if not self._executors.is_alive(task.meta.id):
                return {}  # after a reboot, its mounts may no longer be what it used
            self._storage[task.meta.id] = found = dict[int, Storage]()
            self._jobs.start(self._examine(task, found))
        return self._storage[task.meta.id]

    def _follow_bound(self, keys: set[records.Key]) -> None:
        """Examine each of the engine's bound volumes once, even if its mount is dead."""
        new = keys - self._unused.keys()
        self._unused = {key: self._unused.get(key, types.STORAGE_UNSPECIFIED) for key in keys}
        for key in sorted(new):
            self._jobs.start(self._examine_engine_volume(key))

    async def _examine_engine_volume(self, key: records.Key) -> None:
        with suppress(OSError):
            self._unused[key] = (await self._executors.storage.examine_engine_volume(key.name)).storage
            self._due.set()

    async def _examine(self, task: types.Task, found: dict[int, Storage]) -> None:
        for index, mount in enumerate(task.spec.mounts):
            if mount.source and not (mount.read_only and mount.type == types.MOUNT_TYPE_BIND):
                with suppress(OSError):  # it then counts as it would for a worker that examines nothing
                    found[index] = (await self._executors.storage.examine(task.meta.id, mount)).storage
                    self._due.set()
                    is_own = holds_slot(found[index]) and task.slot == 1
                    if is_own and mount.type == types.MOUNT_TYPE_BIND:
                        self._directories.setdefault(task.meta.id, []).append(mount)
                        await self._look_into(mount)


def _is_removed(record: types.VolumeCopy, removal: VolumesQuestion | None) -> bool:
    executors = ("", "docker" if record.docker else "process")
    return removal is not None and record.name == removal.remove and removal.executor in executors


def _has_started(status: TaskStatus | None) -> bool:
    if status is None:
        return False
    has_run = types.TASK_STATE_RUNNING <= status.state != types.TASK_STATE_REJECTED
    return has_run or status.reason == types.TASK_REASON_STARTING
