"""The preparation of tasks that this node is expected to run once their predecessors have ended.

Nothing of it is stored: a restarted worker gets the open requests again. The managers list the image among
those to keep, so it is not pruned before the task starts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator import preparation
from swarmnet.core.orchestrator.image_names import pinned
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.orchestrator.host_health import HostHealth

log = structlog.get_logger()
Explain = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Request:
    """A task to prepare. `blobs` has only its registry credentials."""

    task_id: str
    number: int
    service_spec: types.ServiceSpec
    blobs: Mapping[str, bytes] = field(repr=False)

    @property
    def image(self) -> str:
        return pinned(self.service_spec.image, self.service_spec.image_digest)


@dataclass(slots=True)
class _Work:
    status: TaskStatus
    job: asyncio.Task[None] = field(init=False)


class Preparations:
    """Runs `prepare` once for each request, and calls `changed` when a status changes."""

    def __init__(
        self,
        prepare: Callable[[Request, Explain], Awaitable[None]],
        health: HostHealth,
        jobs: Jobs,
        changed: Callable[[], None],
    ) -> None:
        self._prepare, self._health, self._jobs, self._changed = prepare, health, jobs, changed
        self._work: dict[str, _Work] = {}

    def follow(self, requests: Mapping[str, Request]) -> None:
        """Begin the requests that are new, by task id, and cancel those that are gone."""
        for task_id, work in list(self._work.items()):
            if task_id not in requests or requests[task_id].number != work.status.preparation.number:
                self._work.pop(task_id).job.cancel()
        for task_id, request in requests.items():
            if task_id not in self._work:
                work = self._work[task_id] = _Work(_status(request, preparation.REQUESTED))
                work.job = self._jobs.start(self._run(request, work))

    def statuses(self) -> dict[str, TaskStatus]:
        return {task_id: work.status for task_id, work in self._work.items()}

    async def _run(self, request: Request, work: _Work) -> None:
        def report(status: TaskStatus) -> None:
            work.status = status
            self._changed()

        try:
            await self._prepare(request, lambda text: report(_status(request, preparation.REQUESTED, text)))
        except SwarmnetError as error:
            report(await self._judge_failure(request, error.message))
        except Exception as error:
            log.exception("task supervision failed", task=request.task_id)
            report(_status(request, preparation.FAILED, f"internal error in swarmnet-worker: {error!r}"))
        else:
            report(_status(request, preparation.READY))

    async def _judge_failure(self, request: Request, message: str) -> TaskStatus:
        """Blame the host for a failed preparation if it is sick."""
        status = _status(request, preparation.FAILED, message)
        if fault := await self._health.check():
            status.message, status.host_fault = f"{message}; {blame_host(fault)}", True
        return status


def blame_host(fault: str) -> str:
    return f"its host cannot run tasks: {fault}"


def _status(request: Request, state: types.PreparationState.ValueType, message: str = "") -> TaskStatus:
    answer = types.Preparation(state=state, number=request.number)
    return TaskStatus(task_id=request.task_id, preparation=answer, message=message)
