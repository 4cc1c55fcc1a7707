"""A node's executors as one: processes for `host` and the images of the worker's own store, containers for
all other images where there is an engine."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.api.v1.execution_pb2 import ExecSpec
from swarmnet.api.v1.usage_pb2 import NodeUsage, UsageQuestion
from swarmnet.api.v1.volumes_pb2 import NodeVolumes, Volume, VolumesQuestion
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.host.files import replace_file
from swarmnet.worker.config import Config
from swarmnet.worker.jobs import Jobs
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.images.images import HOST, ImageStore
from swarmnet.worker.orchestrator.log_queries import read_logs
from swarmnet.worker.orchestrator.process.executor import Executor, TaskSpec
from swarmnet.worker.orchestrator.process.usage import read_usage
from swarmnet.worker.session.exec_sessions import Program
from swarmnet.worker.threads import Threads

log = structlog.get_logger()

_LOOK_S: Final = 5.0
"""How often to look for images that were put into the store, or taken from it."""
_SWEEP_S: Final = 60.0
"""How often to remove what was unpacked of those that are gone."""
_TIMEOUT_S: Final = 2.0
"""A worker starts without the images of a store that does not answer by then."""


class Runner(Protocol):
    """What runs tasks, in whatever way."""

    @property
    def ready(self) -> bool: ...
    def statuses(self) -> Mapping[str, TaskStatus]: ...
    def is_alive(self, task_id: str) -> bool: ...
    async def adopt(self) -> None: ...
    def start(self, spec: TaskSpec) -> None: ...
    def stop(self, task_id: str) -> None: ...
    def forget(self, task_id: str) -> None: ...
    async def execute(self, task_id: str, command: Sequence[str]) -> dispatcher.Execution: ...
    async def begin_exec(self, task_id: str, spec: ExecSpec) -> Program: ...
    async def first_process(self, task_id: str) -> int: ...
    async def volumes(self) -> list[Volume]: ...
    async def remove_volume(self, name: str) -> bool: ...
    async def forget_all(self) -> None: ...
    async def close(self) -> None: ...


class Processes(Runner, Protocol):
    def log_folder(self, task_id: str) -> Path | None: ...


class Containers(Runner, Protocol):
    async def read_logs(self, question: dispatcher.LogQuestion) -> dispatcher.LogAnswer: ...
    async def until_left(self, task_id: str) -> None: ...


class NetworkPlugin(Protocol):
    """Tells an engine's own containers that they cannot join a swarm network."""

    def show(self, names: frozenset[str]) -> None: ...
    async def run(self) -> None: ...
    async def withdraw(self) -> None: ...


class Executors:
    """`containers` and `network_plugin` are None on a node without an engine; `changed` is called when there
    are other images."""

    def __init__(
        self,
        processes: Processes,
        store: ImageStore,
        changed: Callable[[], None],
        containers: Containers | None = None,
        network_plugin: NetworkPlugin | None = None,
    ) -> None:
        self._processes, self._store, self._containers = processes, store, containers
        self._network_plugin = network_plugin
        self._changed = changed
        self._threads = Threads()
        self._jobs = Jobs()
        self.image_service = ImageService(store, self._look)
        self._all: tuple[Runner, ...] = (processes,) if containers is None else (processes, containers)
        self.images: tuple[str, ...] = (HOST,)
        """The images that run as processes."""

    @property
    def names(self) -> list[str]:
        """What managers may count on."""
        with_engine = self._containers is not None and self._containers.ready
        return ["process", "docker"] if with_engine else ["process"]

    def statuses(self) -> Mapping[str, TaskStatus]:
        """The status of every task that was started here and not forgotten, by task id."""
        return dict(chain.from_iterable(each.statuses().items() for each in self._all))

    def is_alive(self, task_id: str) -> bool:
        return any(each.is_alive(task_id) for each in self._all)

    async def adopt(self) -> None:
        """Find the tasks of an earlier worker."""
        first = asyncio.Event()
        self._jobs.start(self._watch_store(first))
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                await first.wait()
        for each in self._all:
            await each.adopt()
        self._jobs.start(self._sweep_store())

    async def _watch_store(self, looked: asyncio.Event) -> None:
        """Looks for other images in the store. Never returns."""
        trouble = ""
        while True:
            said = ""
            try:
                await self._look()
            except OSError as error:
                said = str(error)
            if said and said != trouble:
                log.warning("image store not read", error=said)
            trouble = said
            looked.set()
            await asyncio.sleep(_LOOK_S)

    async def _look(self) -> None:
        """What is in the store now. OSError."""
        images = await self._threads.run(self._store.names)
        if images != self.images:
            self.images = images
            self._changed()

    async def _sweep_store(self) -> None:
        """Removes images that nobody needs. Never returns."""
        while True:
            try:
                await self.image_service.sweep()
            except OSError as error:
                log.warning("images that nobody needs stay on the disk", error=str(error))
            await asyncio.sleep(_SWEEP_S)

    def start(self, spec: TaskSpec) -> None:
        """Start a task that this node does not know yet."""
        if self._containers is None or spec.image in self.images:
            self._processes.start(spec)
        else:
            self._containers.start(spec)

    async def read_logs(self, question: dispatcher.LogQuestion) -> dispatcher.LogAnswer:
        """What tasks wrote, also after their end."""
        contained = self._containers.statuses() if self._containers is not None else {}
        by_process = [each for each in question.tasks if each.task_id not in contained]
        asked = dispatcher.LogQuestion(tasks=by_process, since=question.since)
        answer = await self._threads.run(read_logs, asked, self._processes.log_folder)
        if self._containers is not None:
            theirs = [each for each in question.tasks if each.task_id in contained]
            asked = dispatcher.LogQuestion(tasks=theirs, since=question.since)
            try:
                answer.MergeFrom(await self._containers.read_logs(asked))
            except FailedPrecondition:
                if not answer.lines:
                    raise
                answer.MergeFrom(dispatcher.LogAnswer(next=theirs, more=True))
        return answer

    async def read_container(self, asked: dispatcher.LogPosition) -> dispatcher.LogAnswer | None:
        """What a container wrote; None of a task that is none."""
        if self._containers is None or asked.task_id not in self._containers.statuses():
            return None
        try:
            return await self._containers.read_logs(dispatcher.LogQuestion(tasks=[asked]))
        except FailedPrecondition:  # its engine is away: it is asked again
            return dispatcher.LogAnswer(next=[asked])

    async def until_left(self, task_id: str) -> None:
        """Returns when nobody is in that place any more; at once where there is no engine."""
        if self._containers is not None:
            await self._containers.until_left(task_id)

    async def execute(self, question: dispatcher.ExecutionQuestion) -> dispatcher.Execution:
        """Run a command inside of a task. FailedPrecondition if that does not run here."""
        return await self._runner_alive(question.task_id).execute(question.task_id, question.command)

    async def begin_exec(self, spec: ExecSpec) -> Program:
        """Runs a command in a task for somebody who talks with it. FailedPrecondition as for `execute`."""
        return await self._runner_alive(spec.ref).begin_exec(spec.ref, spec)

    def _runner_alive(self, task_id: str) -> Runner:
        runner = next((each for each in self._all if each.is_alive(task_id)), None)
        if runner is None:
            raise FailedPrecondition("the task does not run here")
        return runner

    async def read_usage(self, question: UsageQuestion) -> NodeUsage:
        """What tasks that run here use of this host."""
        asked = {
            task_id: runner.first_process(task_id)
            for runner in self._all
            for task_id in question.task_ids
            if runner.is_alive(task_id)
        }
        first = dict(zip(asked, await asyncio.gather(*asked.values()), strict=True))
        return NodeUsage(tasks=await self._threads.run(read_usage, first))

    async def manage_volumes(self, question: VolumesQuestion) -> NodeVolumes:
        """Remove one if that is asked for, and say which there are. NotFound, InUse, FailedPrecondition."""
        if (name := question.remove) and not any([await each.remove_volume(name) for each in self._all]):
            raise NotFound(f"no such volume: {name}")
        return NodeVolumes(volumes=[volume for each in self._all for volume in await each.volumes()])

    def stop(self, task_id: str) -> None:
        self._runner(task_id).stop(task_id)

    def forget(self, task_id: str) -> None:
        """Stop it, and remove all there is of it."""
        self._runner(task_id).forget(task_id)

    def show_networks(self, names: frozenset[str]) -> None:
        """Shows the engine those networks of the swarm that this node has."""
        if self._network_plugin is not None:
            self._network_plugin.show(names)

    async def run_network_plugin(self) -> None:
        """Never returns where there is an engine."""
        if self._network_plugin is not None:
            await self._network_plugin.run()

    async def forget_all(self) -> None:
        """Stop everything, and wait until it is gone."""
        await asyncio.gather(*(each.forget_all() for each in self._all))
        if self._network_plugin is not None:
            await self._network_plugin.withdraw()

    async def close(self) -> None:
        """Let go of the tasks; they run on."""
        await self._jobs.cancel()
        await self.image_service.close()
        for each in self._all:
            await each.close()

    def _runner(self, task_id: str) -> Runner:
        return next(each for each in self._all if task_id in each.statuses())


def owner_of(state_dir: Path) -> Path:
    """The first path of this worker's state, wherever it is now: the engine knows its containers by it."""
    noted = state_dir / "engine-owner"
    if not noted.exists():
        replace_file(noted, os.fsencode(state_dir))
    return Path(os.fsdecode(noted.read_bytes()))


def make_store(config: Config) -> ImageStore:
    return ImageStore(config.image_store, config.state_dir / "images")


def make_executors(config: Config, changed: Callable[[], None]) -> Executors:
    """FailedPrecondition without the client of an engine that is asked for."""
    store = make_store(config)
    hidden = (config.state_dir, config.run_dir, config.image_store)
    processes = Executor(config.state_dir, store, hidden, changed, config.resolv_conf)
    if not config.docker_host:
        return Executors(processes, store, changed)
    from swarmnet.worker.orchestrator.docker.client import Engine  # costs a worker 20 MiB
    from swarmnet.worker.orchestrator.docker.containers import EngineContainers
    from swarmnet.worker.orchestrator.docker.files import Files
    from swarmnet.worker.orchestrator.docker.networks import Networks

    engine = Engine(config.docker_host)
    files = Files(config.run_dir / "files")
    containers = EngineContainers(engine, owner_of(config.state_dir), files, changed)
    return Executors(processes, store, changed, containers, Networks(engine))
