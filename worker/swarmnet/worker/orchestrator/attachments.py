"""What this host has on attachable networks: commands of `swarmnet run`, while somebody listens,
and places for containers of the host's engine, while there are these
(orchestrator/docker/engine_attachments.py).

The managers make a task of each (manager/dispatcher/attachments.py), and this node runs it as any other. A
command that nobody here waits for, as after a restart of the worker, is given back.
"""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
)
from pathlib import Path
from typing import Any, Final

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition, SwarmnetError
from swarmnet.worker.orchestrator.docker import holder
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.executor import has_ended
from swarmnet.worker.orchestrator.shim import tasklog

log = structlog.get_logger()

Ask = Callable[[Callable[[Any], Awaitable[Any]]], Awaitable[Any]]
ReadContainer = Callable[[dispatcher.LogPosition], Awaitable[dispatcher.LogAnswer | None]]
UntilLeft = Callable[[str], Awaitable[None]]
_CALL_S: Final = 15.0
_AGAIN_S: Final = 5.0
_READY_S: Final = 60.0
"""A place is there in a second, unless its engine has much to do."""
_LOOK_S: Final = 0.05
"""How often it is looked for new output."""
_ASK_ENGINE_S: Final = 0.25
"""How often a container's engine is asked for new output."""


class Attachments:
    """`ask` calls a manager by the dispatcher's stub; `statuses` are those of all tasks of this node;
    `read_container` tells what one wrote, None of a task that is a process; `until_left` waits for the end of
    a place's use."""

    def __init__(
        self,
        state_dir: Path,
        ask: Ask,
        statuses: Callable[[], Mapping[str, dispatcher.TaskStatus]],
        read_container: ReadContainer,
        until_left: UntilLeft,
    ) -> None:
        self._state_dir = state_dir
        self._ask = ask
        self._statuses = statuses
        self._read_container = read_container
        self._until_left = until_left
        self._noted = asyncio.Event()
        self._places: set[str] = set()
        """The ids of the places that are watched."""
        self._waiting: dict[str, asyncio.Future[dispatcher.TaskStatus]] = {}
        self._attached: set[str] = set()
        """The ids of attached tasks, as the managers said last."""
        self._obstacles: dict[str, str] = {}
        """Why tasks of this node do not run yet."""
        self._asking = 0
        self._given_back: set[str] = set()
        self._jobs: set[asyncio.Task[None]] = set()

    async def run(self, request: local.AttachRequest, request_id: str) -> AsyncGenerator[local.AttachEvent]:
        """Why the command waits, what it writes, how it ended. Closed before that, it ends the command."""
        asked = dispatcher.AttachTaskRequest(
            network=request.network,
            image=request.image,
            command=request.command,
            request_id=request_id,
            name=request.name,
        )
        if request.HasField("spec"):
            asked.spec.CopyFrom(request.spec)
        self._asking += 1
        try:
            answer = await self._ask(lambda stub: _attach(stub, asked))
            ended = self._waiting[answer.task_id] = asyncio.get_running_loop().create_future()
        finally:
            self._asking -= 1
            self._give_back_strays()
        self.note()
        try:
            async for event in self._until(ended, answer.task_id):
                yield event
            last = ended.result()
            yield local.AttachEvent(ended=True, exit_code=last.exit_code, message=last.message)
        finally:
            del self._waiting[answer.task_id]
            self._give_back_strays()

    async def make_place(self, request: local.MakePlaceRequest, request_id: str) -> local.MakePlaceResponse:
        """Makes a place for a container of this host's engine, which may begin when this returns.
        FailedPrecondition."""
        asked = dispatcher.AttachTaskRequest(
            network=request.network, image=holder.IMAGE, request_id=request_id, name=request.name
        )
        task_id = (await self._ask(lambda stub: stub.Attach(asked, timeout=_CALL_S))).task_id
        try:
            async with asyncio.timeout(_READY_S):
                while (status := self._statuses().get(task_id)) is None or not _is_ready(status):
                    self._noted.clear()
                    await self._noted.wait()
        except TimeoutError:
            self._start(self._detach(task_id))
            why = self._obstacles.get(task_id) or "the node is busy"
            raise DeadlineExceeded(f"no place on network {request.network} in time: {why}") from None
        if has_ended(status):
            raise FailedPrecondition(
                f"no place on network {request.network}: {status.message}",
                hint="It takes a swarmnet-worker with this engine: --docker-host.",
            )
        return local.MakePlaceResponse(task_id=task_id)

    def hear(self, reported: Mapping[str, dispatcher.TaskStatus]) -> None:
        """What the managers are told of this node's tasks, also of those that it has not started."""
        preparing = types.TASK_STATE_PREPARING
        self._obstacles = {id_: each.message for id_, each in reported.items() if each.state == preparing}

    def note(self) -> None:
        """A task of this node has changed. It may be forgotten soon after its end."""
        self._noted.set()
        statuses = self._statuses()
        for task_id, ended in self._waiting.items():
            status = statuses.get(task_id)
            if status is not None and has_ended(status) and not ended.done():
                ended.set_result(status)

    def assigned(self, tasks: Iterable[types.Task]) -> None:
        """What the node is to have. Attachments of nobody are given back."""
        attached = {each.meta.id: each for each in tasks if not each.service_id}
        places = {id_ for id_, task in attached.items() if task.spec.image == holder.IMAGE}
        for task_id in places - self._places:
            self._start(self._vacate(task_id))
        self._places = places
        self._attached = attached.keys() - places
        self._given_back &= self._attached
        self._give_back_strays()

    async def close(self) -> None:
        for job in self._jobs:
            job.cancel()
        await asyncio.gather(*self._jobs, return_exceptions=True)

    def _give_back_strays(self) -> None:
        """Gives back what nobody waits for; not while a manager is asked, as a new one may be somebody's."""
        for task_id in self._attached - self._waiting.keys() - self._given_back if not self._asking else ():
            self._given_back.add(task_id)
            self._start(self._detach(task_id))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        job = asyncio.create_task(work)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)

    async def _vacate(self, task_id: str) -> None:
        """Give a place back when nobody is in it any more."""
        await self._until_left(task_id)
        await self._detach(task_id)

    async def _detach(self, task_id: str) -> None:
        """Gives the task back. Returns when a manager has heard it: nobody else gives the task back."""
        request = dispatcher.DetachTaskRequest(task_id=task_id)
        given_back = False
        while not given_back:
            try:
                await self._ask(lambda stub: stub.Detach(request, timeout=_CALL_S))
                given_back = True
            except SwarmnetError as error:
                log.warning("attachment not given back yet", task=task_id, error=error.message)
                await asyncio.sleep(_AGAIN_S)

    async def _until(
        self, ended: asyncio.Future[dispatcher.TaskStatus], task_id: str
    ) -> AsyncIterator[local.AttachEvent]:
        """What happens until the task has ended and all is read. An open file can be read when it is gone."""
        reader = tasklog.Reader(str(taskdir.directory(self._state_dir, task_id).path))
        position = dispatcher.LogPosition(task_id=task_id, tail=-1)
        last_obstacle = ""
        try:
            while True:
                over = ended.done()
                obstacle = self._obstacles.get(task_id, "")
                if obstacle not in ("", last_obstacle):
                    yield local.AttachEvent(message=obstacle)
                    last_obstacle = obstacle
                if written := reader.read():
                    yield local.AttachEvent(output=written)
                contained = await self._read_container(position)
                if contained is not None and contained.lines:
                    position = contained.next[0]
                    output = b"".join(
                        line.data + (b"" if line.continued else b"\n") for line in contained.lines
                    )
                    yield local.AttachEvent(output=output)
                    continue
                if over:
                    return
                await asyncio.wait((ended,), timeout=_LOOK_S if contained is None else _ASK_ENGINE_S)
        finally:
            reader.close()


def _attach(stub: Any, asked: dispatcher.AttachTaskRequest) -> Awaitable[dispatcher.AttachTaskResponse]:
    call = stub.AttachWith if asked.HasField("spec") else stub.Attach
    answer: Awaitable[dispatcher.AttachTaskResponse] = call(asked, timeout=_CALL_S)
    return answer


def _is_ready(status: dispatcher.TaskStatus) -> bool:
    """Whether the task runs, or never will."""
    return status.state == types.TASK_STATE_RUNNING or has_ended(status)
