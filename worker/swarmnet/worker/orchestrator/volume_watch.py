"""The worker's report of its volumes. Its file stays when the node leaves a swarm, as the volumes do."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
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
from swarmnet.core.orchestrator.tasks import is_wanted
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.system.files import replace_file
from swarmnet.worker.orchestrator.executors import Executors

log = structlog.get_logger()

_SCAN_S: Final = 30.0
"""The interval of the scans that find changes by other programs."""
_PAUSE_S: Final = 0.2
"""The shortest interval. Each changed report costs the managers a write."""
_OTHER_HELLO_BYTES: Final = 12 * 1024


class VolumeWatch:
    """Scans the executors' volumes when tasks change. `changed` is called when the report has changed."""

    def __init__(self, file: Path, executors: Executors, changed: Callable[[], None]) -> None:
        self._executors, self._changed = executors, changed
        saved = types.VolumeReport()
        try:
            saved = types.VolumeReport.FromString(file.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, DecodeError) as error:
            log.warning("cannot read which slots last used the volumes", error=str(error))
        self._records = list(saved.copies)
        self._writer = BackgroundWriter(partial(replace_file, file), saved.SerializeToString())
        self._tasks: list[types.Task] = []
        self._unscanned: dict[str, tuple[types.Task, bool]] = {}
        """The tasks that ran since the last scan, which may be gone by the next."""
        self._seen: object = None
        self._due = asyncio.Event()
        self._scanning = asyncio.Lock()

    def report(self, capabilities: types.NodeCapabilities) -> None:
        """Add the volumes to the capabilities, and leave the hello enough room to name each once more."""
        room_bytes = (NODE_DESCRIPTION_BYTES - _OTHER_HELLO_BYTES - capabilities.ByteSize()) // 2
        capabilities.volumes.CopyFrom(records.report(self._records, min(room_bytes, records.REPORT_BYTES)))

    def in_use(self, report: types.VolumeReport) -> list[str]:
        """Return the names of the volumes that one of their recorded slots runs on now."""
        live = {(claim.name, name) for claim in self._executors.claims().values() for name in claim.volumes}
        return [
            e.name for e in report.copies if any((f"{u.service}.{u.slot}", e.name) in live for u in e.users)
        ]

    def assigned(self, tasks: Iterable[types.Task]) -> None:
        self._tasks = [each for each in tasks if each.spec.mounts and local_volumes(each.spec)]
        self.review()

    def review(self) -> None:
        """Request a scan if a task with a local volume has changed, or the engine has come or gone."""
        statuses = self._executors.statuses() if self._tasks else {}
        tasks = [(each.meta.id, each.spec.stateful, statuses.get(each.meta.id)) for each in self._tasks]
        if (seen := (tasks, self._executors.names)) != self._seen:
            self._seen = seen
            self._unscanned |= self._started()
            self._due.set()

    async def manage(self, question: VolumesQuestion) -> NodeVolumes:
        """Answer a manager's query. The report of a removal precedes the answer."""
        answer = await self._executors.manage_volumes(question)
        if question.remove:
            await self._scan(removed=question.remove)
        return answer

    async def run(self) -> None:
        try:
            while True:
                self._due.clear()
                await self._scan()
                await asyncio.sleep(_PAUSE_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_SCAN_S):
                        await self._due.wait()
        finally:
            await self._writer.close()

    async def _scan(self, removed: str = "") -> None:
        async with self._scanning:
            started, self._unscanned = list((self._unscanned | self._started()).values()), {}
            known = [each for each in self._records if each.name != removed]
            used = {each.name for each in known}.union(*(local_volumes(task.spec) for task, _ in started))
            found = set[records.Key]()
            for docker in False, True:
                if (names := await self._executors.volume_names(used, docker=docker)) is None:
                    names = [each.name for each in known if each.docker == docker]  # silence is no removal
                found.update(records.Key(name, docker) for name in names)
            before, self._records = self._records, records.updated(known, found, started)
            self._writer.keep(types.VolumeReport(copies=self._records).SerializeToString())
            if self._records != before:
                self._changed()

    def _started(self) -> dict[str, tuple[types.Task, bool]]:
        statuses, containers = self._executors.statuses(), self._executors.container_ids()
        started = (
            each for each in self._tasks if is_wanted(each) and _has_started(statuses.get(each.meta.id))
        )
        return {each.meta.id: (each, each.meta.id in containers) for each in started}


def _has_started(status: TaskStatus | None) -> bool:
    if status is None:
        return False
    has_run = types.TASK_STATE_RUNNING <= status.state != types.TASK_STATE_REJECTED
    return has_run or status.reason == types.TASK_REASON_STARTING
