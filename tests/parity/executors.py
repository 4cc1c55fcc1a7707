"""Runs one service in either executor, and collects the facts of its task."""

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from tests.engine.engine import Engine
from tests.parity import images
from tests.parity.facts import Facts, parse
from tests.parity.services import BLOBS, STOP, Service
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.support.waiting import until_notified

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.worker.config import RESOLV_CONF
from swarmnet.worker.orchestrator.docker.client import Engine as Client
from swarmnet.worker.orchestrator.docker.containers import EngineContainers
from swarmnet.worker.orchestrator.docker.files import SecretFiles
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.process.executor import Executor
from swarmnet.worker.orchestrator.shim import tasklog
from swarmnet.worker.orchestrator.supervisor import Supervisor
from swarmnet.worker.orchestrator.task_spec import TaskSpec, has_ended

_POLL_S = 0.05
_RESERVED_SIGNALS = 0b11 << 31


class Side:
    """One executor with its supervisor."""

    def __init__(self, backend: Executor | EngineContainers, folder: Path, changes: asyncio.Event) -> None:
        self.backend, self.folder, self._changes = backend, folder, changes
        self.supervisor = Supervisor([backend], folder, changes.set, HostHealth())

    @asynccontextmanager
    async def running(self, service: Service) -> AsyncIterator[str]:
        """Start the service's task, and yield its ID once it has printed `ready` or has ended."""
        task_id = f"parity{os.getpid():09}{service.seed:010}"
        with _namespace(f"{self.folder.name}-{task_id}") as namespace:
            self.supervisor.start(_task(task_id, service, namespace))
            await until_notified(
                self._changes, lambda: self._status(task_id).state >= types.TASK_STATE_RUNNING
            )
            async with asyncio.timeout(TIMEOUT_S):
                while not has_ended(self._status(task_id)) and "ready\t" not in await self._log(task_id):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
            yield task_id
            self.supervisor.forget(task_id)
            await until_notified(self._changes, lambda: task_id not in self.supervisor.statuses())

    async def observe(self, service: Service) -> Facts:
        """Run the service's task to its end, and return all that it reported."""
        async with self.running(service) as task_id:
            facts = {} if has_ended(self._status(task_id)) else await self._examine_and_end(task_id, service)
            await until_notified(self._changes, lambda: has_ended(self._status(task_id)))
            end = self._status(task_id)
            facts |= parse(await self._log(task_id))
        if "ready" not in facts:
            return {"end": f"did not run: {end.message} {facts}"}
        return facts | {"end": f"{types.TaskState.Name(end.state)} {end.exit_code}"}

    async def run(self, service: Service) -> Facts:
        """Run a task that ends by itself, and return what it printed, or why it did not run."""
        async with self.running(service) as task_id:
            await until_notified(self._changes, lambda: has_ended(self._status(task_id)))
            if (end := self._status(task_id)).state != types.TASK_STATE_COMPLETE:
                return {"did not run": end.message}
            return parse(await self._log(task_id))

    async def _examine_and_end(self, task_id: str, service: Service) -> Facts:
        facts = await self._exec(task_id, "exec", "probe", "exec")
        if service.has_check:
            facts |= await self._exec(task_id, "check", "cat", "/dev/shm/check")
        if service.ending == STOP:
            self.supervisor.stop(task_id)
        else:
            await self.backend.send_signal(task_id, signal.SIGUSR2)
        return facts

    async def _exec(self, task_id: str, prefix: str, *command: str) -> Facts:
        done = await self.backend.execute(task_id, command)
        facts = parse(done.out.decode().splitlines()) | {"status": f"{done.exit_code} {done.err.decode()}"}
        return {f"{name} in {prefix}": value for name, value in facts.items()}

    def _status(self, task_id: str) -> TaskStatus:
        return self.supervisor.statuses()[task_id]

    async def _log(self, task_id: str) -> list[str]:
        if isinstance(self.backend, Executor):
            lines = tasklog.read(str(taskdir.directory(self.folder, task_id).path), 0)[0]
            return [each.data.decode() for each in lines]
        lines, position, more = [], dispatcher.LogPosition(task_id=task_id, tail=-1), True
        while more:
            answer = await self.backend.read_logs(dispatcher.LogQuestion(tasks=[position]))
            lines += answer.lines
            position, more = next(iter(answer.next), position), answer.more
        return [each.data.decode() for each in lines]


class Executors:
    """Both executors of a host."""

    def __init__(self, engine: Engine, folder: Path) -> None:
        self._engine, self._store = engine, folder / "process/store"
        self._store.mkdir(parents=True)
        state, changes = folder / "process", asyncio.Event()
        processes = Executor(state, ImageStore(self._store, state / "images"), (state,), RESOLV_CONF)
        self.process = Side(processes, state, changes)
        state, changes = folder / "docker", asyncio.Event()
        state.mkdir()
        containers = EngineContainers(
            Client(engine.url), state, SecretFiles(state / "files"), changes.set, state
        )
        self.docker = Side(containers, state, changes)

    def provide_image(self, service: Service) -> None:
        images.store(self._store / service.image, service.settings, is_bare=service.is_bare)
        self._engine.docker(
            "load", given=images.saved(service.image, service.settings, is_bare=service.is_bare)
        )

    async def observe(self, service: Service) -> tuple[Facts, Facts]:
        """Return the facts of a process task and of a container."""
        self.provide_image(service)
        ours, dockers = await self.process.observe(service), await self.docker.observe(service)
        await asyncio.to_thread(shutil.rmtree, self._store / service.image)  # the engine's share their layers
        return _without_inherited_signals(ours), _without_inherited_signals(dockers)


@asynccontextmanager
async def both(engine: Engine, folder: Path) -> AsyncIterator[Executors]:
    executors = Executors(engine, folder)
    await executors.docker.supervisor.adopt()
    await executors.process.supervisor.adopt()
    try:
        yield executors
    finally:
        for side in (executors.process, executors.docker):
            await side.supervisor.forget_all()
            await side.supervisor.close()


def _without_inherited_signals(facts: Facts) -> Facts:
    """Clear glibc's reserved signals if this process ignores them, as under `make`."""
    own = Path("/proc/self/status").read_text().partition("SigIgn:")[2].split()[0]
    inherited = int(own, 16) & _RESERVED_SIGNALS
    ignored = {name: int(mask, 16) for name, mask in facts.items() if "SigIgn" in name}
    return facts | {name: f"{mask & ~inherited:016x}" for name, mask in ignored.items()}


def _task(task_id: str, service: Service, namespace: Path) -> TaskSpec:
    spec = service.spec
    command, variables = tuple(spec.command), tuple(spec.env)
    return TaskSpec(
        task_id, "web.1", "web", "web", service.image, command, variables, NEVER_S, namespace, spec, BLOBS
    )


@contextmanager
def _namespace(name: str) -> Iterator[Path]:
    """Yield a new network namespace, as the data path makes one for each task."""
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        yield Path("/run/netns", name)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)
