"""The process executor: tasks as processes of their own, which a worker starts, finds again, and stops.

A task that the managers no longer want keeps running until it has been stopped; one whose worker dies keeps
running until the next worker adopts it.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.api.v1.execution_pb2 import ExecSpec
from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.limits import STOP_GRACE_PERIOD_S
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.host import disk, libc
from swarmnet.worker.config import RESOLV_CONF
from swarmnet.worker.jobs import Jobs
from swarmnet.worker.network.dns.upstream import read_resolv_conf, task_resolv_conf
from swarmnet.worker.orchestrator import long_waits
from swarmnet.worker.orchestrator.images.images import Image, ImageStore, arguments_of, groups_of, user_of
from swarmnet.worker.orchestrator.process import (
    exec_process,
    private,
    private_watch,
    shims,
    shutdown,
    taskdir,
)
from swarmnet.worker.orchestrator.process.execution import run_in_process
from swarmnet.worker.orchestrator.process.launch_fields import (
    Fields,
    Volumes,
    fields_of,
    make_usual_filter,
    pack_files,
    variables,
    words,
)
from swarmnet.worker.orchestrator.process.shims import Starter
from swarmnet.worker.orchestrator.process.taskdir import UNREADABLE, Launch, Status, TaskDirectory, outcome
from swarmnet.worker.orchestrator.process.volumes import NamedVolumes
from swarmnet.worker.orchestrator.sandbox import cgroups, inotify_guard
from swarmnet.worker.threads import Threads

log = structlog.get_logger()
_ADOPTION_POLL_S: Final = 0.01
"""How often to look at a shim that an earlier worker had only just started."""
_LONGEST_POLL_S: Final = 0.5
_MAX_HOSTNAME: Final = 64
_ENDED: Final = frozenset(
    {types.TASK_STATE_COMPLETE, types.TASK_STATE_SHUTDOWN, types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED}
)
_NEVER_BEGAN: Final = "stopped before it started"


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """A task to start, in a namespace that is connected already.

    `asked` is what else the service asks for, `blobs` what its secrets and configs hold, by id.
    """

    task_id: str
    name: str
    hostname: str
    service: str
    image: str
    command: tuple[str, ...]
    variables: tuple[str, ...]
    grace_s: float
    namespace: Path
    asked: types.ServiceSpec = field(default_factory=types.ServiceSpec)
    blobs: Mapping[str, bytes] = field(default_factory=dict, repr=False)

    @property
    def own_variables(self) -> tuple[str, ...]:
        """What a task is told of itself."""
        return (
            f"HOSTNAME={self.hostname}",
            f"SWARMNET_TASK_ID={self.task_id}",
            f"SWARMNET_TASK_NAME={self.name}",
            f"SWARMNET_SERVICE={self.service}",
        )


def hostname_of(task: types.Task, service: str) -> str:
    return (task.spec.hostname or task_name(service, task.slot, task.node_id))[:_MAX_HOSTNAME]


def task_spec(
    task: types.Task, service: str, namespace: Path, blobs: Mapping[str, bytes] | None = None
) -> TaskSpec:
    spec = task.spec
    has_grace = spec.HasField("stop_grace_period")
    return TaskSpec(
        task_id=task.meta.id,
        name=task_name(service, task.slot, task.node_id),
        hostname=hostname_of(task, service),
        service=service,
        image=spec.image,
        command=tuple(spec.command),
        variables=tuple(spec.env),
        grace_s=spec.stop_grace_period.ToTimedelta().total_seconds() if has_grace else STOP_GRACE_PERIOD_S,
        namespace=namespace,
        asked=spec,
        blobs=blobs or {},
    )


@dataclass(slots=True)
class Run:
    """One task of this host, with its volumes' names. `pidfd` is that of its shim while it is alive."""

    directory: TaskDirectory
    status: TaskStatus
    grace_s: float = STOP_GRACE_PERIOD_S
    volumes: frozenset[str] = frozenset()
    spec: TaskSpec | None = None
    """Kept until the task begins: it holds secrets, which nobody here needs then."""
    image: asyncio.Task[Image] | None = None
    """Getting it ready, which can take long, and is given up when the task is not wanted any more."""
    pidfd: int = -1
    stopping: bool = False
    forget: bool = False
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    gone: asyncio.Event = field(default_factory=asyncio.Event)


class Executor:
    """`changed` is called after each change of `statuses`."""

    def __init__(
        self,
        state_dir: Path,
        images: ImageStore,
        hidden: tuple[Path, ...],
        changed: Callable[[], None],
        resolv_conf: Path = RESOLV_CONF,
    ) -> None:
        self._resolv_conf = resolv_conf
        self._state_dir = state_dir
        self._images = images
        self._volumes = NamedVolumes(state_dir / "volumes")
        self._hidden = hidden
        self._changed = changed
        self._runs: dict[str, Run] = {}
        self._jobs = Jobs()
        self._threads = Threads()
        self._starter = Starter()

    @property
    def ready(self) -> bool:
        return True

    def statuses(self) -> Mapping[str, TaskStatus]:
        """The status of every task that was started here and not forgotten, by task id."""
        return {task_id: run.status for task_id, run in self._runs.items()}

    def is_alive(self, task_id: str) -> bool:
        run = self._runs.get(task_id)
        return run is not None and not run.ended.is_set()

    def log_folder(self, task_id: str) -> Path | None:
        """The folder of the task's log, also after its end; None if there is no such task here."""
        run = self._runs.get(task_id)
        return run.directory.path if run is not None else None

    async def execute(self, task_id: str, command: Sequence[str]) -> dispatcher.Execution:
        """Run a command inside of the task."""
        return await run_in_process(self._runs[task_id].directory, words("command", command))

    async def begin_exec(self, task_id: str, spec: ExecSpec) -> exec_process.ExecProcess:
        return await exec_process.start(self._runs[task_id].directory, spec)

    async def first_process(self, task_id: str) -> int:
        """The pid of the task's first process as this host numbers it; 0 if there is none."""
        return self._runs[task_id].directory.status().init

    async def volumes(self) -> list[Volume]:
        """The named ones."""
        return await self._threads.run(self._volumes.list)

    async def remove_volume(self, name: str) -> bool:
        """False if there is none. InUse: a task that has not ended has it."""

        def is_used() -> bool:
            return any(name in run.volumes and not run.ended.is_set() for run in list(self._runs.values()))

        existed = await self._threads.run(self._volumes.take_away, name, is_used)
        await self._threads.run(self._volumes.sweep)
        return existed

    async def adopt(self) -> None:
        """Find the tasks of an earlier worker."""
        await self._threads.run(shutdown.clear, self._state_dir)
        self._jobs.start(self._threads.run(make_usual_filter))
        self._jobs.start(inotify_guard.run(self._threads, self._state_dir))
        self._jobs.start(private_watch.run(self._threads, self._state_dir, self._hidden))
        for directory, kept in await self._threads.run(taskdir.found, self._state_dir):
            status = TaskStatus(task_id=directory.task_id)
            run = Run(directory, status, kept.grace_s, kept.volumes)
            self._runs[directory.task_id] = run
            self._images.hold(directory.task_id, kept.root)
            self._supervise(run, self._readopt)

    def start(self, spec: TaskSpec) -> None:
        """Start a task that this executor does not know yet."""
        assert spec.task_id not in self._runs, "a task is started once"
        directory = taskdir.directory(self._state_dir, spec.task_id)
        status = TaskStatus(task_id=spec.task_id, state=types.TASK_STATE_PREPARING)
        named = frozenset(each.source for each in spec.asked.mounts if each.type == types.MOUNT_TYPE_VOLUME)
        run = self._runs[spec.task_id] = Run(directory, status, spec.grace_s, named, spec)
        self._supervise(run, self._launch)

    def stop(self, task_id: str) -> None:
        """Ask a task to end: SIGTERM, and SIGKILL when its grace period is over. Asking again is harmless."""
        run = self._runs[task_id]
        if run.stopping or run.ended.is_set():
            return
        run.stopping = True
        if run.image is not None:
            run.image.cancel()
        self._jobs.start(self._end(run))

    def forget(self, task_id: str) -> None:
        """Stop it, and remove all there is of it."""
        run = self._runs[task_id]
        if not run.forget:
            run.forget = True
            self.stop(task_id)
            self._jobs.start(self._discard(run))

    async def forget_all(self) -> None:
        """Stop everything, and wait until it is gone."""
        runs = list(self._runs.values())
        for run in runs:
            self.forget(run.directory.task_id)
        for run in runs:
            await run.gone.wait()

    async def close(self) -> None:
        """Let go of the tasks; they run on."""
        await self._jobs.cancel()
        self._starter.close()
        for run in self._runs.values():
            _close(run)

    def _supervise(self, run: Run, life: Callable[[Run], Coroutine[Any, Any, None]]) -> None:
        """Runs a task through its life. An unexpected error ends the task, and is reported."""

        async def supervised() -> None:
            try:
                await life(run)
            except Exception as error:
                log.exception("task given up", task=run.directory.task_id)
                shims.tell(run.pidfd, signal.SIGKILL)
                _close(run)
                self._finish(run, types.TASK_STATE_FAILED, f"swarmnet-worker gave it up: {error!r}")

        self._jobs.start(supervised())

    async def _launch(self, run: Run) -> None:
        assert run.spec is not None, "it is to begin"
        spec, run.spec = run.spec, None
        try:
            run.image = asyncio.create_task(self._images.prepare(spec.image, spec.task_id))
            with self._naming(run, f"getting image {spec.image} ready"):
                await asyncio.gather(run.image, return_exceptions=True)
            with self._naming(run, "waiting for its host to shut down"):
                await self._hold_during_shutdown(run)
            if run.stopping:
                self._finish(run, types.TASK_STATE_SHUTDOWN, _NEVER_BEGAN)
                return
            with self._naming(run, "preparing its files and mounts"):
                pid, ready = await self._threads.run(self._begin, run, spec, run.image.result())
        except (SwarmnetError, OSError) as error:
            text = (
                error.message if isinstance(error, SwarmnetError) else disk.explained(error, self._state_dir)
            )
            state = types.TASK_STATE_SHUTDOWN if run.stopping else types.TASK_STATE_REJECTED
            self._finish(run, state, text)
            return
        del spec
        run.pidfd = libc.pidfd_open(pid)
        try:
            await self._follow_shim(run, ready)
        finally:
            os.close(ready)
        os.waitpid(pid, os.WNOHANG)  # noqa: ASYNC222 - it has ended
        await self._report_end(run)

    def _begin(self, run: Run, spec: TaskSpec, image: Image) -> tuple[int, int]:
        """Starts the shim as `Starter.start` does. FailedPrecondition if nobody wants the task any more."""
        files, memory = pack_files(spec.asked, spec.blobs)
        try:
            launch = self._prepare(spec, image, files)
            if run.stopping:
                raise FailedPrecondition(_NEVER_BEGAN)
            return self._starter.start(run.directory, launch, memory)
        finally:
            if memory >= 0:
                os.close(memory)

    def _prepare(self, spec: TaskSpec, image: Image, files: Fields) -> Launch:
        asked = spec.asked
        volumes = Volumes(self._volumes, taskdir.directory(self._state_dir, spec.task_id).path)
        hidden = private.directories(self._hidden)
        more = fields_of(asked, hidden, volumes, image.stop_signal, image.health)
        user = user_of(image, asked.user) if asked.user else image.user
        groups = dict.fromkeys((*user.more, *groups_of(image, asked.groups)))
        home = f"HOME={user.home}"
        return Launch(
            namespace=spec.namespace,
            hostname=spec.hostname,
            root=image.root,
            workdir=words("working directory", [asked.workdir or image.workdir])[0],
            user=(user.uid, user.gid),
            grace_s=spec.grace_s,
            arguments=words("command", arguments_of(spec.image, image, asked.entrypoint, spec.command)),
            variables=variables((home, *image.variables, *spec.own_variables, *spec.variables)),
            hidden=(*hidden, *(private.views() if image.root == Path("/") else ())),
            resolv_conf=task_resolv_conf(
                read_resolv_conf(self._resolv_conf), asked.dns.search, asked.dns.options
            ),
            more=(
                *more,
                *files,
                *(("socket", str(each)) for each in (private.sockets() if image.root == Path("/") else ())),
                *(("cgroup", str(each)) for each in cgroups.groups_for(spec.task_id, asked.limits)),
                *(("group", str(each)) for each in groups),
            ),
            folders=tuple(volumes.folders),
        )

    async def _readopt(self, run: Run) -> None:
        directory = run.directory
        while (seen := await self._threads.run(directory.look)) == (True, Status()):  # noqa: ASYNC110
            await asyncio.sleep(_ADOPTION_POLL_S)
        if seen == (True, UNREADABLE):
            await self._threads.run(directory.kill)
        else:
            run.pidfd = await self._threads.run(shims.find, directory)
        if run.pidfd >= 0:
            await self._follow_shim(run)
        await self._report_end(run)

    async def _follow_shim(self, run: Run, ready: int = -1) -> None:
        """Returns when the shim has ended. `ready` can be read once the task runs, or cannot."""
        if run.ended.is_set():  # its start took so long that nobody waited for it
            shims.tell(run.pidfd, signal.SIGKILL)
        elif run.stopping:
            shims.tell(run.pidfd, signal.SIGTERM)
        with self._naming(run, "mounting its volumes, or not healthy yet"):
            if ready >= 0:
                await shims.readable(ready)
            await self._watch_start(run)
        await self._threads.run(_move_shim_out_of_worker_cgroup, run.directory)
        await shims.readable(run.pidfd)

    async def _watch_start(self, run: Run) -> None:
        """Returns when the task runs, which may take until it is healthy, or when it has ended."""
        pause_s = _ADOPTION_POLL_S
        while (seen := await self._threads.run(run.directory.look))[0] and seen[1].state == "starting":
            if not run.status.state:
                self._change(run, types.TASK_STATE_PREPARING)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_POLL_S)
        if seen[1].state == "running" and not run.ended.is_set():
            self._change(run, types.TASK_STATE_RUNNING)
        elif seen[1] == UNREADABLE:
            shims.tell(run.pidfd, signal.SIGKILL)

    async def _final_status(self, run: Run) -> Status:
        """The status once nothing of the task is alive: a killed shim takes it along, but not at once."""
        end = asyncio.get_running_loop().time() + shims.KILL_MARGIN_S
        while True:
            alive, last = await self._threads.run(run.directory.look)
            if not alive or asyncio.get_running_loop().time() > end:
                return last
            await asyncio.sleep(_ADOPTION_POLL_S)

    async def _report_end(self, run: Run) -> None:
        """Report how the task ended, once its shim is gone."""
        _close(run)
        await self._hold_during_shutdown(run)
        end = outcome(run.directory.task_id, await self._final_status(run), stopping=run.stopping)
        self._finish(run, end.state, end.message, end.exit_code)
        if run.gone.is_set():  # nobody waited for its start any more
            await self._threads.run(self._remove, run.directory)

    async def _hold_during_shutdown(self, run: Run) -> None:
        """Leave the task's state as it is while the host shuts down, unless the task is no longer wanted."""
        if await self._threads.run(shutdown.in_progress, self._state_dir):
            while not run.stopping:  # noqa: ASYNC110 - lasts only until this worker is stopped
                await asyncio.sleep(_LONGEST_POLL_S)

    async def _end(self, run: Run) -> None:
        """SIGTERM; the shim keeps to the grace period, also when this worker dies meanwhile."""
        shims.tell(run.pidfd, signal.SIGTERM)
        try:
            async with asyncio.timeout(run.grace_s + shims.KILL_MARGIN_S):
                await run.ended.wait()
        except TimeoutError:
            if run.pidfd >= 0:
                shims.tell(run.pidfd, signal.SIGKILL)
            else:  # its start hangs, on a disk that does not answer
                self._finish(run, types.TASK_STATE_SHUTDOWN, _NEVER_BEGAN)

    async def _discard(self, run: Run) -> None:
        await run.ended.wait()
        try:
            await self._threads.run(self._remove, run.directory)
        except OSError as error:  # the next worker tries again
            log.warning("a task's files stay", folder=str(run.directory.path), error=str(error))
        del self._runs[run.directory.task_id]
        run.gone.set()
        self._changed()

    @staticmethod
    def _remove(directory: TaskDirectory) -> None:
        directory.remove()
        cgroups.release(directory.task_id)

    def _finish(self, run: Run, state: types.TaskState.ValueType, message: str, code: int = 0) -> None:
        if not run.ended.is_set():
            run.ended.set()
            self._images.release(run.directory.task_id)
            self._change(run, state, message, code)

    def _naming(self, run: Run, what: str) -> AbstractContextManager[None]:
        """Wraps a part of the task's start."""

        def say(text: str) -> None:
            if run.status.state <= types.TASK_STATE_PREPARING:
                self._change(run, types.TASK_STATE_PREPARING, text)

        return long_waits.named(what, say)

    def _change(self, run: Run, state: types.TaskState.ValueType, message: str = "", code: int = 0) -> None:
        task_id = run.directory.task_id
        run.status = TaskStatus(task_id=task_id, state=state, message=message, exit_code=code)
        log.info("task changed", task=task_id, state=types.TaskState.Name(state), message=message)
        self._changed()


def has_ended(status: TaskStatus) -> bool:
    return status.state in _ENDED


def _move_shim_out_of_worker_cgroup(directory: TaskDirectory) -> None:
    alive, status = directory.look()
    if alive and status.pid:
        cgroups.move_shim(status.pid)


def _close(run: Run) -> None:
    if run.pidfd >= 0:
        os.close(run.pidfd)
        run.pidfd = -1
