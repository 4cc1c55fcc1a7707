"""Tasks as containers of a Docker engine, which a worker starts, finds again, and stops.

    engine ── holder (does nothing; its network namespace is the one that the data path prepared)
           └─ the task's container (joined to the holder, so connected and protected before it begins)

What there is of a task is in the engine, under our labels: a worker that is started anew finds it there.
Tasks run on without their worker; without their engine, if that keeps containers alive (`live-restore`).
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import structlog
from aiodocker import DockerError
from aiodocker.containers import DockerContainer
from aiohttp import ClientError

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.api.v1.execution_pb2 import ExecSpec
from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition, SwarmnetError
from swarmnet.core.limits import EXECUTION_TIMEOUT_S
from swarmnet.worker.jobs import Jobs
from swarmnet.worker.orchestrator import long_waits
from swarmnet.worker.orchestrator.docker import engine_attachments, exec_container, execution
from swarmnet.worker.orchestrator.docker.client import NOT_FOUND, Engine, delete
from swarmnet.worker.orchestrator.docker.creation import HOLDER_LABEL, Maker
from swarmnet.worker.orchestrator.docker.exec_container import ExecContainer
from swarmnet.worker.orchestrator.docker.files import Files
from swarmnet.worker.orchestrator.docker.logs import Limits, Logs
from swarmnet.worker.orchestrator.docker.refusals import explained, refusals
from swarmnet.worker.orchestrator.docker.volumes import EngineVolumes
from swarmnet.worker.orchestrator.process.execution import too_long
from swarmnet.worker.orchestrator.process.executor import TaskSpec
from swarmnet.worker.threads import Threads

log = structlog.get_logger()

TASK_LABEL: Final = "swarmnet.task"
"""The task's id, on both of its containers."""
_WORKER_LABEL: Final = "swarmnet.worker"
"""The state directory of the worker whose task it is."""
_OWN_LABELS: Final = (TASK_LABEL, _WORKER_LABEL)
_LOGS_S: Final = 5.0
"""What logs say until then is told: the managers do not wait for ever."""
_LOG_BYTES: Final = 512 << 10
"""The limit of one answer, for all tasks together."""
_ANSWER_S: Final = 5.0
"""A worker does not wait longer for its engine before it goes on with all else."""
_ENGINE_POLL_S: Final = 1.0
"""How often to ask whether an engine that went away is back."""
_HEALTH_POLL_S: Final = 0.5
_RUNNING: Final = types.TASK_STATE_RUNNING
_WAITS: Final = "waiting for the container engine"
_STOPPING: Final = "waiting for the container engine to stop it"
_LOST: Final = "its container was removed by somebody else"
_REFUSALS: Final = 60
"""So often in a row an engine that is there may refuse to tell a task's state, one poll after the other."""


@dataclass(slots=True)
class Run:
    """One task of this host. Its containers are known by name before they are made."""

    status: TaskStatus
    container: DockerContainer
    holder: DockerContainer
    spec: TaskSpec | None = None
    """Kept until the task has begun: it holds secrets, which nobody here needs then."""
    image: asyncio.Task[None] | None = None
    """Getting it, which can take long, and is given up when the task is not wanted any more."""
    begun: asyncio.Event = field(default_factory=asyncio.Event)
    """It runs, or has ended without."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    unhealthy: str = ""
    """Why it is being given up."""
    stopping: bool = False
    forget: bool = False


class EngineContainers:
    """`owner` is this worker's state directory; `changed` is called after each change of `statuses`."""

    def __init__(self, engine: Engine, owner: Path, files: Files, changed: Callable[[], None]) -> None:
        self._engine = engine
        self._files = files
        self._owner = str(owner)
        self._changed = changed
        self._runs: dict[str, Run] = {}
        self._jobs = Jobs()
        self._adopted = asyncio.Event()
        self._logs = Logs(engine)
        self._maker = Maker(engine, files)
        self._volumes = EngineVolumes(engine, f"{_WORKER_LABEL}={owner}", _OWN_LABELS)
        self._threads = Threads()

    def statuses(self) -> Mapping[str, TaskStatus]:
        """The status of every task that was started here and not forgotten, by task id."""
        return {task_id: run.status for task_id, run in self._runs.items()}

    def is_alive(self, task_id: str) -> bool:
        run = self._runs.get(task_id)
        return run is not None and not run.ended.is_set()

    @property
    def ready(self) -> bool:
        """Whether the engine has answered, so that it is known what runs in it."""
        return self._adopted.is_set()

    async def adopt(self) -> None:
        """Find the tasks of an earlier worker: now, or as soon as the engine answers."""
        asked = asyncio.Event()
        self._jobs.start(self._adopt_at_last(asked))
        try:
            async with asyncio.timeout(_ANSWER_S):
                await asked.wait()
        except TimeoutError:
            log.warning("containers wait for their engine", error=f"no answer within {_ANSWER_S:g} s")

    async def _adopt_at_last(self, asked: asyncio.Event) -> None:
        while not self.ready:
            try:
                await self._adopt()
            except (DockerError, ClientError) as error:
                if not asked.is_set():
                    log.warning("containers wait for their engine", error=str(error))
                asked.set()
                await asyncio.sleep(_ENGINE_POLL_S)
        asked.set()
        self._changed()

    async def _adopt(self) -> None:
        """What never ran is taken away, to be started anew."""
        containers = await self._engine.containers.list(
            all=True, filters=json.dumps({"label": [f"{_WORKER_LABEL}={self._owner}"]})
        )
        ran = set()
        for container in containers:
            task_id = container["Labels"].get(TASK_LABEL, "")
            if HOLDER_LABEL not in container["Labels"] and container["State"] != "created":
                ran.add(task_id)
                run = self._runs.get(task_id) or self._run(task_id, container["Names"][0].lstrip("/"))
                run.begun.set()
                self._supervise(run, self._follow)
        for container in containers:
            if container["Labels"].get(TASK_LABEL) not in ran:
                await delete(container)
        self._adopted.set()

    def start(self, spec: TaskSpec) -> None:
        """Start a task that this worker does not know yet."""
        assert spec.task_id not in self._runs, "a task is started once"
        run = self._run(spec.task_id, f"{spec.name}.{spec.task_id}")
        run.spec = spec
        self._supervise(run, self._launch)

    def stop(self, task_id: str) -> None:
        """Ask a task to end: SIGTERM, and SIGKILL when its grace period is over. Asking again is harmless."""
        run = self._runs[task_id]
        if not run.stopping and not run.ended.is_set():
            run.stopping = True
            self._jobs.start(self._end(run))

    def forget(self, task_id: str) -> None:
        """Stop it, and remove all there is of it."""
        run = self._runs[task_id]
        if not run.forget:
            run.forget = True
            self.stop(task_id)
            self._jobs.start(self._discard(run))

    async def read_logs(self, question: dispatcher.LogQuestion) -> dispatcher.LogAnswer:
        """What these tasks wrote. FailedPrecondition if there is nothing but an engine that does not tell."""
        until = asyncio.get_running_loop().time() + _LOGS_S
        limits = Limits(max(_LOG_BYTES // max(len(question.tasks), 1), 1024), until)
        since_ns = question.since.ToNanoseconds()
        logs = await asyncio.gather(*(self._read_log(each, since_ns, limits) for each in question.tasks))
        answer = dispatcher.LogAnswer()
        for each, _ in logs:
            answer.MergeFrom(each)
        trouble = next(filter(None, (why for _, why in logs)), "")
        if trouble and not answer.lines:
            raise FailedPrecondition(trouble)
        return answer

    async def _read_log(
        self, asked: dispatcher.LogPosition, since_ns: int, limits: Limits
    ) -> tuple[dispatcher.LogAnswer, str]:
        """The lines, and why there are none: then they are asked for again."""
        try:
            run = self._runs[asked.task_id]
            ended = run.ended.is_set()
            return await self._logs.read(run.container.id, asked, since_ns, ended=ended, limits=limits), ""
        except Exception as error:
            return dispatcher.LogAnswer(next=[asked]), explained(error)

    async def execute(self, task_id: str, command: Sequence[str]) -> dispatcher.Execution:
        """Run a command inside of the task. FailedPrecondition if the engine refuses; DeadlineExceeded if the
        command takes too long: it then runs on, as the engine cannot end it."""
        try:
            async with asyncio.timeout(EXECUTION_TIMEOUT_S):
                with refusals():
                    return await execution.run(self._runs[task_id].container, command)
        except TimeoutError:
            raise too_long() from None

    async def begin_exec(self, task_id: str, spec: ExecSpec) -> ExecContainer:
        """FailedPrecondition if the engine refuses; DeadlineExceeded if it does not answer."""
        try:
            async with asyncio.timeout(EXECUTION_TIMEOUT_S):
                with refusals():
                    return await exec_container.start(self._runs[task_id].container, spec)
        except TimeoutError:
            raise DeadlineExceeded(
                f"the container engine did not start it within {EXECUTION_TIMEOUT_S:g} s",
                hint="Look at the engine on the task's node.",
            ) from None

    async def first_process(self, task_id: str) -> int:
        """The first process's pid as this host numbers it; 0 if there is none, or the engine is away."""
        with suppress(DockerError, ClientError, TimeoutError):
            async with asyncio.timeout(_ANSWER_S):
                return int((await self._runs[task_id].container.show())["State"]["Pid"])
        return 0

    async def until_left(self, task_id: str) -> None:
        await engine_attachments.until_left(self._engine, task_id)

    async def volumes(self) -> list[Volume]:
        return await self._volumes.all()

    async def remove_volume(self, name: str) -> bool:
        return await self._volumes.remove(name)

    async def forget_all(self) -> None:
        """Stop everything, and wait until it is gone; containers of an engine that is away stay."""
        if not await self._answers():
            log.warning(
                "containers were not removed: their engine does not answer",
                remedy=f"docker rm --force $(docker ps -aq --filter label={_WORKER_LABEL}={self._owner})",
            )
            await self._jobs.cancel()
            return
        for task_id in list(self._runs):
            self.forget(task_id)
        await self._jobs.finish()
        await self._threads.run(self._files.remove_all)

    async def close(self) -> None:
        """Let go of the tasks; they run on."""
        await self._jobs.cancel()
        self._logs.close()
        await self._engine.close()

    async def _answers(self) -> bool:
        with suppress(DockerError, ClientError, TimeoutError):
            async with asyncio.timeout(_ANSWER_S):
                await self._engine.version()
                return True
        return False

    def _run(self, task_id: str, name: str) -> Run:
        status = TaskStatus(task_id=task_id, state=types.TASK_STATE_PREPARING)
        container, net = (self._engine.containers.container(each) for each in (name, f"{name}.net"))
        run = self._runs[task_id] = Run(status, container, net)
        return run

    def _supervise(self, run: Run, life: Callable[[Run], Coroutine[Any, Any, None]]) -> None:
        """A part of a task's life. What goes wrong in a way that nobody expected ends it, and is told."""

        async def supervised() -> None:
            try:
                await life(run)
            except Exception as error:
                log.exception("task given up", task=run.status.task_id)
                await self._remove_at_last(run)
                self._finish(run, types.TASK_STATE_FAILED, f"swarmnet-worker gave it up: {error!r}")

        self._jobs.start(supervised())

    async def _launch(self, run: Run) -> None:
        assert run.spec is not None, "it is to begin"
        spec, run.spec = run.spec, None
        if not self.ready:
            self._set(run, types.TASK_STATE_PREPARING, _WAITS)
            await self._adopted.wait()
            if run.begun.is_set():
                return  # an earlier worker started it
        while not run.stopping:
            run.image = asyncio.create_task(self._maker.provide(spec))
            with self._naming(run, f"getting image {spec.image}"):
                await asyncio.gather(run.image, return_exceptions=True)
            if run.image.cancelled():
                break
            try:
                run.image.result()
                labels = {TASK_LABEL: spec.task_id, _WORKER_LABEL: self._owner}
                with self._naming(run, "waiting for the container engine to start it"):
                    await self._maker.make(spec, run.container, run.holder, labels)
            except (DockerError, ClientError, SwarmnetError, OSError) as error:
                if await self._answers():
                    await self._remove(run)
                    self._finish(run, types.TASK_STATE_REJECTED, explained(error))
                    return
                self._set(run, types.TASK_STATE_PREPARING, _WAITS)
                while not await self._answers():  # noqa: ASYNC110
                    await asyncio.sleep(_ENGINE_POLL_S)
                await self._remove(run)
            else:
                del spec
                await self._follow(run)
                return
        self._finish(run, types.TASK_STATE_SHUTDOWN, "stopped before it started")

    async def _follow(self, run: Run) -> None:
        run.begun.set()
        self._supervise(run, self._follow_container)
        self._jobs.start(self._check_early(run))  # a task does without it
        await self._watch(run)

    async def _follow_container(self, run: Run) -> None:
        """A task runs once it is healthy, if its engine checks that; an unhealthy one is stopped."""
        while not run.ended.is_set():
            with suppress(DockerError, ClientError):
                state = (await run.container.show())["State"]
                health = state.get("Health", {}).get("Status", "none")
                if health in ("none", "healthy") and state["Running"]:
                    self._runs_now(run)
                if health == "none":
                    return
                if health == "unhealthy" and not run.stopping:
                    last = state["Health"]["Log"][-1:]
                    run.unhealthy = (
                        f"unhealthy: {' '.join(' '.join(each['Output'].split()) for each in last)}"
                    )
                    await run.container.stop()
            await asyncio.sleep(_HEALTH_POLL_S)

    async def _check_early(self, run: Run) -> None:
        """The engine looks only after the first interval, and a task that is up is to be known soon."""
        with suppress(DockerError, ClientError, TimeoutError):  # then the engine's own checks decide alone
            health = (await run.container.show())["Config"].get("Healthcheck") or {}
            kind, *words = health.get("Test") or ["NONE"]
            command = ["/bin/sh", "-c", *words] if kind == "CMD-SHELL" else words
            with self._naming(run, "not healthy yet"):
                while kind != "NONE" and run.status.state != _RUNNING and not run.ended.is_set():
                    async with asyncio.timeout(EXECUTION_TIMEOUT_S):
                        result = await execution.run(run.container, command)
                    if result.exit_code == 0:
                        self._runs_now(run)
                    else:
                        await asyncio.sleep(_HEALTH_POLL_S)

    def _runs_now(self, run: Run) -> None:
        """Unless it has ended while the engine was asked."""
        if run.status.state != _RUNNING and not run.ended.is_set():
            self._set(run, _RUNNING)

    async def _watch(self, run: Run) -> None:
        """Returns when the task has ended, whatever happens to its engine meanwhile. One of which the engine
        can tell nothing is lost."""
        refused = 0
        while True:
            try:
                await run.container.wait()
                state = (await run.container.show())["State"]
            except DockerError as error:
                if error.status == NOT_FOUND:
                    self._finish(run, types.TASK_STATE_FAILED, _LOST)
                    return
                refused = refused + 1 if await self._answers() else 0
                if refused == _REFUSALS:
                    await self._remove(run)
                    why = f"its state cannot be read: {explained(error)}"
                    self._finish(run, types.TASK_STATE_FAILED, why)
                    return
                await asyncio.sleep(_ENGINE_POLL_S)
            except (ClientError, ValueError):  # the engine went away while it answered
                await asyncio.sleep(_ENGINE_POLL_S)
            else:
                if not state["Running"]:
                    self._report_end(run, state)
                    return

    def _report_end(self, run: Run, state: Mapping[str, Any]) -> None:
        code = int(state["ExitCode"])
        if run.stopping:
            self._finish(run, types.TASK_STATE_SHUTDOWN, "", code)
        elif run.unhealthy:
            self._finish(run, types.TASK_STATE_FAILED, run.unhealthy, code)
        elif state.get("OOMKilled"):
            self._finish(run, types.TASK_STATE_FAILED, "it used more memory than it may", code)
        elif code:
            self._finish(run, types.TASK_STATE_FAILED, f"the command ended with {code}", code)
        else:
            self._finish(run, types.TASK_STATE_COMPLETE, "")

    async def _end(self, run: Run) -> None:
        """The engine keeps to the grace period, also when this worker dies meanwhile."""
        if run.image is not None:
            run.image.cancel()
        await run.begun.wait()
        with self._naming(run, _STOPPING):
            while not run.ended.is_set():
                try:
                    await run.container.stop()
                    await run.ended.wait()
                except (DockerError, ClientError):  # the engine is away; `_watch` knows when the task is
                    await asyncio.sleep(_ENGINE_POLL_S)

    async def _discard(self, run: Run) -> None:
        await run.ended.wait()
        await self._remove_at_last(run)
        await self._threads.run(self._files.remove, run.status.task_id)
        del self._runs[run.status.task_id]
        self._changed()

    async def _remove_at_last(self, run: Run) -> None:
        while not await self._remove(run):  # noqa: ASYNC110 - the engine is away
            await asyncio.sleep(_ENGINE_POLL_S)

    async def _remove(self, run: Run) -> bool:
        """The task's container first. False if the engine does not answer."""
        return await delete(run.container) and await delete(run.holder)

    def _finish(self, run: Run, state: types.TaskState.ValueType, message: str, code: int = 0) -> None:
        if not run.ended.is_set():
            run.begun.set()
            run.ended.set()
            self._set(run, state, message, code)

    def _naming(self, run: Run, what: str) -> AbstractContextManager[None]:
        """Wraps a part of the task's life in which its engine has something to do."""

        def say(text: str) -> None:
            if not run.ended.is_set():
                self._set(run, run.status.state, text)

        return long_waits.named(what, say)

    def _set(self, run: Run, state: types.TaskState.ValueType, message: str = "", code: int = 0) -> None:
        task_id = run.status.task_id
        if run.status.message == _STOPPING and not run.ended.is_set():  # also if it gets healthy meanwhile
            message = _STOPPING
        run.status = TaskStatus(task_id=task_id, state=state, message=message, exit_code=code)
        log.info("task changed", task=task_id, state=types.TaskState.Name(state), message=message)
        self._changed()
