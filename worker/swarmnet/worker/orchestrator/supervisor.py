"""The supervisor of a node's tasks, which has back ends do the work that lifecycle.py calls for.

If the worker dies, its tasks keep running and the next worker process adopts them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.orchestrator import lifecycle
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.lifecycle import (
    Adopted,
    Event,
    Exited,
    Goal,
    HostFault,
    Life,
    Phase,
    Progress,
    Unkillable,
    Work,
)
from swarmnet.worker.orchestrator.log_followers import LogFollowers
from swarmnet.worker.orchestrator.predecessors import Claim
from swarmnet.worker.orchestrator.preparations import Explain, Preparations, Request, blame_host
from swarmnet.worker.orchestrator.process import shutdown
from swarmnet.worker.orchestrator.task_spec import ImageUser, TaskSpec
from swarmnet.worker.system.threads import Threads

log = structlog.get_logger()
_START_TIMEOUT_S: Final = 15.0
"""How long a stopped task waits for the creation of its files, for example on an unresponsive disk."""
_TICK_S: Final = 1.0
"""The unit of the limits below. Counting ticks excuses the time in which the worker itself did not run."""
_UNKILLABLE_TICKS: Final = 10
_FAULT_TICKS: Final = 5
"""How long a start that is under way waits for a stalled host."""
_STEP_TICKS: Final = 120
"""The limit on a step of a start that takes a moment on a sound host."""

Found = Callable[[Claim, TaskStatus, bool, int], None]
"""The callback for an adopted task: its claim, its status, whether a stop was recorded for it, and its
`TaskSpec.run_number`. That is 0 for an end that was kept through a restart which never reached its launch."""
Enter = Callable[[Phase], Coroutine[None, None, None]]


class Backend(Protocol):
    """A way to run tasks. The supervisor cancels a call once the task's state no longer needs it."""

    async def adopt(self, found: Found) -> None:
        """Call `found` for each task of a previous worker process, now or later."""

    def may_have(self, task_id: str, /) -> bool:
        """Report whether `adopt` may yet find the task running."""

    async def prepare(self, request: Request, explain: Explain) -> None:
        """Check a task's options and get its image ready. Raise SwarmnetError if it could not start."""

    async def start(self, run: Run, spec: TaskSpec, enter: Enter) -> None:
        """Start the task, entering each phase up to LAUNCHING. Raise SwarmnetError if nothing started."""

    async def watch(self, run: Run) -> TaskStatus:
        """Report the task's health, and return its result once it has no process."""

    async def stop(self, run: Run) -> None:
        """Send the task its stop signal, and SIGKILL after its grace period."""

    async def record_stop(self, task_id: str) -> None:
        """Note for the next worker process that the task is being stopped, if possible."""

    async def kill(self, run: Run) -> None:
        """Kill the task, and wait until it has no process."""

    async def abort(self, run: Run) -> None:
        """Return once a start that hangs can no longer run the task's command."""

    async def is_dying(self, run: Run) -> bool:
        """Report whether the task has been killed, but is blocked in its exit."""

    async def undo_start(self, task_id: str, /) -> None:
        """Free the disk space that a failed start has taken."""

    async def finish(self, end: TaskStatus) -> None:
        """Release what only a live task needs, and keep the result for the next worker process."""

    async def remove(self, task_id: str) -> None:
        """Delete all that is left of an ended task."""

    async def clear(self, forget_tasks: Callable[[], Awaitable[None]]) -> None:
        """Call `forget_tasks` if tasks can be removed now, then delete what they shared."""

    async def close(self) -> None: ...


@dataclass(slots=True)
class Run:
    """One run of a task. Its state changes only through `report`."""

    task_id: str
    backend: Backend
    claim: Claim
    life: Life
    changed: Callable[[Run, Life], None]
    spec: TaskSpec | None = None
    """The spec, dropped after the start so that its secrets do not stay in memory."""
    earlier: TaskStatus | None = None
    """The end of the previous run. The next worker process must find it until this run has started."""
    state_since: float = 0.0
    adopted_number: int | None = None
    is_mesh: bool = False
    """True for the routing mesh's task, which no other node could take over."""
    step: str = ""
    """The current `short_step`, if any."""
    jobs: dict[Work, asyncio.Task[None]] = field(default_factory=dict)
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The lock that keeps the changes to the task's records in order."""
    gone: asyncio.Event = field(default_factory=asyncio.Event)

    def report(self, event: Event) -> None:
        before, self.life = self.life, lifecycle.step(self.life, event)
        if self.life is before:
            return
        if (status := self.life.status) != before.status:
            state = types.TaskState.Name(status.state)
            log.info("task changed", task=self.task_id, state=state, message=status.message)
        if status.state != before.status.state:
            self.state_since = asyncio.get_running_loop().time()
        if self.life != before:
            self.changed(self, before)

    def explain(self, text: str, reason: types.TaskReason.ValueType = types.TASK_REASON_UNSPECIFIED) -> None:
        self.report(Progress(text, reason))

    @contextmanager
    def short_step(self, what: str) -> Iterator[None]:
        """Mark a step before the command runs that only a sick host makes long. Any thread may call this."""
        self.step = what
        try:
            yield
        finally:
            self.step = ""


class Supervisor:
    """The supervisor of the tasks of all `backends`. It calls `changed` when a status or health changes."""

    def __init__(
        self,
        backends: Sequence[Backend],
        state_dir: Path,
        changed: Callable[[], None],
        health: HostHealth,
    ) -> None:
        self._health = health
        self._backends, self._state_dir, self._changed = backends, state_dir, changed
        self._runs: dict[str, Run] = {}
        self._logs_read: dict[str, asyncio.Event] = {}
        self.log_followers = LogFollowers(state_dir)
        self._jobs = Jobs()
        self._threads = Threads()
        self._preparations = Preparations(self._prepare, health, self._jobs, changed)

    def statuses(self) -> Mapping[str, TaskStatus]:
        """Return the status of every task that has not been forgotten, by task id."""
        return {id_: run.life.status for id_, run in self._runs.items()}

    def state_since(self, task_id: str) -> float:
        """Return the event loop's time at which a task was seen to start running, or to end."""
        return self._runs[task_id].state_since

    def adopted_run(self, task_id: str) -> int | None:
        """Return the number of the task's latest run, or None if this process has started that run."""
        return self._runs[task_id].adopted_number

    def is_alive(self, task_id: str) -> bool:
        return task_id in self._runs and self._runs[task_id].life.phase is not Phase.ENDED

    def has_exited(self, task_id: str) -> bool:
        """Report whether a task has exited, even if its end is held back for a host shutdown."""
        return task_id in self._runs and self._runs[task_id].life.phase >= Phase.HELD

    def unhealthy(self) -> set[str]:
        """Return the ids of the live tasks that must get no more clients."""
        return {id_ for id_, run in self._runs.items() if run.life.is_withdrawn}

    def unkillable(self) -> set[str]:
        """Return the ids of the tasks whose processes have outlived SIGKILL, and still exist."""
        return {id_ for id_, run in self._runs.items() if run.life.status.unkillable}

    def claims(self) -> Mapping[str, Claim]:
        """Return the claim of every task that may have processes, by task id."""
        return {id_: run.claim for id_, run in self._runs.items() if self.is_alive(id_)}

    async def adopt(self) -> None:
        """Take over the tasks of a previous worker process."""
        await self._threads.run(shutdown.clear, self._state_dir)
        self._jobs.start(self.log_followers.run())
        for backend in self._backends:
            await backend.adopt(partial(self._found, backend))

    def prepare(self, requests: Mapping[str, Request]) -> None:
        """Prepare exactly these tasks, by id. Repeated calls do nothing."""
        self._preparations.follow(requests)

    def preparation_statuses(self) -> Mapping[str, TaskStatus]:
        return self._preparations.statuses()

    async def _prepare(self, request: Request, explain: Explain) -> None:
        await self._backend_for(request).prepare(request, explain)

    def start(self, spec: TaskSpec) -> None:
        """Start a task. One that has ended runs again under the same id, on the same back end."""
        assert not self.is_alive(spec.task_id), "a task runs once at a time"
        if earlier := self._runs.get(spec.task_id):
            run = self._add(spec.task_id, earlier.backend, spec.claim, Phase.FETCHING)
            run.earlier, run.writing = earlier.life.status, earlier.writing
        else:
            backend = self._backend_for(spec)
            phase = Phase.UNCONFIRMED if backend.may_have(spec.task_id) else Phase.FETCHING
            run = self._add(spec.task_id, backend, spec.claim, phase)
        run.spec, run.is_mesh = spec, spec.service_spec.mesh
        self._drive(run, run.life)

    def stop(self, task_id: str) -> None:
        """Send the task its stop signal, and SIGKILL after its grace period. Repeated calls do nothing."""
        self._runs[task_id].report(Goal.STOP)

    def fail_disconnected(self, task_id: str) -> None:
        """Stop a task that cannot get its network back, and report it as failed so that it is replaced."""
        self._runs[task_id].report(Goal.FAIL_DISCONNECTED)

    def forget(self, task_id: str) -> None:
        """Stop the task, then remove its files and its status."""
        self._runs[task_id].report(Goal.FORGET)

    @contextmanager
    def keep_log(self, task_id: str) -> Iterator[None]:
        """Delay the removal of a task's log until the block ends, so that a slow reader gets its end."""
        self._logs_read[task_id] = asyncio.Event()
        try:
            yield
        finally:
            self._logs_read.pop(task_id).set()

    async def forget_all(self) -> None:
        """Stop and remove all tasks, and wait until they are gone."""
        self.prepare({})
        for read in self._logs_read.values():
            read.set()
        await asyncio.gather(*(each.clear(partial(self._forget_tasks, each)) for each in self._backends))

    async def close(self) -> None:
        """Stop supervising the tasks and leave them running."""
        await self._jobs.cancel()
        for backend in self._backends:
            await backend.close()
        await self._jobs.cancel()  # those of tasks that were adopted meanwhile
        await self.log_followers.close()

    def _backend_for(self, _spec: ImageUser, /) -> Backend:
        return self._backends[0]

    def _is_container(self, _task_id: str, /) -> bool:
        return False

    async def _missing_data(self, _spec: TaskSpec, /) -> str:
        return ""

    async def _forget_tasks(self, backend: Backend) -> None:
        runs = [run for run in self._runs.values() if run.backend is backend]
        for run in runs:
            run.report(Goal.FORGET)
        for run in runs:
            await run.gone.wait()

    def _add(self, task_id: str, backend: Backend, claim: Claim, phase: Phase) -> Run:
        life = Life(TaskStatus(task_id=task_id, state=types.TASK_STATE_PREPARING), phase)
        run = self._runs[task_id] = Run(task_id, backend, claim, life, self._drive)
        return run

    def _found(
        self, backend: Backend, claim: Claim, status: TaskStatus, was_stopped: bool, number: int
    ) -> None:
        run = self._runs.get(status.task_id) or self._add(status.task_id, backend, claim, Phase.UNCONFIRMED)
        if run.backend is backend:
            if run.life.phase <= Phase.FETCHING:  # a later phase ignores the adoption
                run.adopted_number = number
            run.report(Goal.STOP if was_stopped else Goal.RUN)
            run.report(Adopted(status))
        else:  # its image was loaded while the engine was silent, so it has started again as a process
            self._jobs.start(backend.remove(status.task_id))

    def _drive(self, run: Run, before: Life) -> None:
        """Begin the work that the run's new state calls for, and cancel the rest."""
        needed = lifecycle.work_for(run.life)
        for work in run.jobs.keys() - needed:
            run.jobs.pop(work).cancel()
        for work in needed:
            if work not in run.jobs:
                run.jobs[work] = self._jobs.start(self._do(run, work))
        if Work.START not in needed:
            run.spec = None
        if (run.life.status, run.life.is_withdrawn) != (before.status, before.is_withdrawn):
            self._changed()

    async def _do(self, run: Run, work: Work) -> None:
        match work:
            case Work.START:
                run.report(await _kill_on_error(run, self._start(run)))
            case Work.ABANDON_IF_STUCK:
                await asyncio.sleep(_START_TIMEOUT_S)
                run.report(Exited(TaskStatus()))
            case Work.DETECT_STALL if not run.is_mesh:
                run.report(HostFault(await self._wait_for_stall(run)))
            case Work.ABORT:
                await run.backend.abort(run)
                run.report(Exited(TaskStatus()))
            case Work.DETECT_UNKILLABLE:
                await _wait_until_unkillable(run)
                run.report(Unkillable())
            case Work.WATCH:
                run.report(await _kill_on_error(run, self._watch(run)))
            case Work.STOP:
                await run.backend.stop(run)
            case _:
                await self._write(run, work)

    async def _write(self, run: Run, work: Work) -> None:
        """Do the work that waits for the disk. No status depends on it."""
        match work:
            case Work.RECORD_STOP if run.life.goal is Goal.STOP:  # a forgotten task needs no record
                async with run.writing:
                    await run.backend.record_stop(run.task_id)
            case Work.FINISH:
                async with run.writing:
                    await run.backend.finish(run.life.status)
            case Work.REMOVE:
                async with run.writing:
                    await self._remove(run)

    async def _start(self, run: Run) -> Event:
        assert run.spec is not None, "an adopted task is not started"
        if self._health.fault and run.life.is_starting and not self._is_spared(run):
            return HostFault(blame_host(self._health.fault))
        async with run.writing:
            pass  # the previous run has now been cleaned up
        try:
            await run.backend.start(run, run.spec, partial(self._enter, run))
        except SwarmnetError as error:
            result = TaskStatus(state=types.TASK_STATE_REJECTED, message=error.message)
            return Exited(await self._judge_rejection(run, result))
        return Phase.STARTED

    def _is_spared(self, run: Run) -> bool:
        """Report whether a run is tried despite the host's fault."""
        return run.is_mesh or (self._health.spares_processes and not self._is_container(run.task_id))

    async def _judge_rejection(self, run: Run, result: TaskStatus) -> TaskStatus:
        """Blame the host for a failed start if it is sick even without that start's files."""
        if run.is_mesh or run.life.goal is not Goal.RUN:
            return result
        with suppress(TimeoutError):
            async with asyncio.timeout(_START_TIMEOUT_S):
                await run.backend.undo_start(run.task_id)
        if (fault := await self._health.check()) and not self._is_spared(run):
            result.message, result.host_fault = f"{result.message}; {blame_host(fault)}", True
        return result

    async def _wait_for_stall(self, run: Run) -> str:
        """Return why a start hangs, once it does. Pulls and copies have no limit while the disk answers."""
        step, in_step, stalled = "", 0, 0
        while in_step < _STEP_TICKS:
            await asyncio.sleep(_TICK_S)
            step, in_step = run.step, in_step + 1 if step and step == run.step else 0
            # Other faults make the start fail, and it may have caused them.
            fault = self._health.fault if self._health.is_stalled and not self._is_spared(run) else ""
            stalled = stalled + 1 if fault and (step or run.life.phase < Phase.LAUNCHING) else 0
            if stalled >= _FAULT_TICKS:
                return blame_host(fault)
        return f"gave up after {_STEP_TICKS * _TICK_S:g} s of {step}; check its host for a dead mount"

    async def _enter(self, run: Run, phase: Phase) -> None:
        """Let a start go on to `phase`. Raise FailedPrecondition if the task was stopped."""
        if phase is Phase.CREATING and await self._threads.run(shutdown.in_progress, self._state_dir):
            run.explain("waiting for its host to shut down")
            await asyncio.Event().wait()  # until the task or the worker is stopped
        # The back end would now create an empty volume in place of one that is gone.
        if phase is Phase.CREATING and run.spec and (missing := await self._missing_data(run.spec)):
            run.report(HostFault(missing, types.TASK_REASON_VOLUME))
        run.report(phase)
        if run.life.phase is not phase:
            raise FailedPrecondition(lifecycle.NEVER_STARTED)

    async def _watch(self, run: Run) -> Event:
        result = await run.backend.watch(run)
        if result.state == types.TASK_STATE_REJECTED:
            result = await self._judge_rejection(run, result)
        return Exited(result, await self._threads.run(shutdown.in_progress, self._state_dir))

    async def _remove(self, run: Run) -> None:
        if read := self._logs_read.get(run.task_id):
            await read.wait()
        await self.log_followers.wait_until_read(run.task_id)
        await run.backend.remove(run.task_id)
        if self._runs.get(run.task_id) is run:
            del self._runs[run.task_id]
        run.gone.set()
        self._changed()


async def _wait_until_unkillable(run: Run) -> None:
    ticks = 0
    while ticks <= _UNKILLABLE_TICKS:
        await asyncio.sleep(_TICK_S)
        ticks = ticks + 1 if await run.backend.is_dying(run) else 0


async def _kill_on_error(run: Run, work: Awaitable[Event]) -> Event:
    try:
        return await work
    except Exception as error:
        log.exception("task supervision failed", task=run.task_id)
        await run.backend.kill(run)
        message = f"internal error in swarmnet-worker: {error!r}"
        return Exited(TaskStatus(state=types.TASK_STATE_FAILED, message=message))
