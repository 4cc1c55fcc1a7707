"""This node's tasks as root on its host sees them, without a manager: their list, logs and exec."""

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from typing import Final

import structlog

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput
from swarmnet.api.v1.local_pb2 import DownTask
from swarmnet.core.errors import InvalidArgument, NotFound, one_line
from swarmnet.core.orchestrator.exec_requests import check_command, check_unambiguous, program_name, spec_in
from swarmnet.core.orchestrator.log_cursors import FOLLOW_PAUSE_S, LogCursors, has_news, sort_by_time
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.task_display import is_starting, restarts_hint, shown_state, task_name
from swarmnet.core.orchestrator.tasks import is_attachment, is_ended, is_running, is_wanted
from swarmnet.worker.orchestrator.assigned import AssignedTask
from swarmnet.worker.session.exec_sessions import ExecSessions

log = structlog.get_logger()

_MAX_REASON_LENGTH: Final = 300
_SEE_PS: Final = "Run `swarmnet ps --local --all` to list this node's tasks."


class OwnTasks:
    """Lists a node's tasks, reads their logs and runs commands in them.

    `assigned` returns the tasks, or raises if they are unknown. `answer` handles a node query.
    """

    def __init__(
        self,
        hostname: str,
        assigned: Callable[[], Iterable[AssignedTask]],
        answer: Callable[[dispatcher.Question], Awaitable[dispatcher.Answer]],
        sessions: ExecSessions,
    ) -> None:
        self._hostname, self._assigned, self._answer, self._sessions = hostname, assigned, answer, sessions

    def listing(self) -> control.ListTasksResponse:
        tasks = self._tasks()
        hints = {each.meta.id: hint for each in tasks if (hint := restarts_hint(each))}
        return control.ListTasksResponse(tasks=tasks, hints=hints)

    def _tasks(self) -> list[types.Task]:
        return [_listed(each) for each in self._assigned() if not each.task.spec.mesh]

    async def logs(self, request: control.ServiceLogsRequest) -> AsyncGenerator[control.ServiceLogsPiece]:
        """Yield the requested log lines. Raise NotFound if a service or task is not on this node."""
        refs = set() if request.all else {self._resolve(each) for each in request.refs or [request.ref]}
        cursors = LogCursors(request, secrets.token_hex(8), ends_are_final=False)
        node = types.Node(hostname=self._hostname)
        while True:
            tasks = [each for each in self._tasks() if request.all or refs & _refs_of(each)]
            piece = control.ServiceLogsPiece()
            for node_id, question in cursors.questions(tasks).items():
                cursors.record_answer(node_id, node, await self._answer(question), piece)
            if has_news(piece):
                yield sort_by_time(piece)
            if not cursors.more:
                if not request.follow:
                    cursors.check_complete()
                    return
                await asyncio.sleep(FOLLOW_PAUSE_S)

    async def execute(self, inputs: AsyncIterator[ExecInput]) -> AsyncGenerator[ExecOutput]:
        """Log and run an exec session. Raise NotFound unless the task runs on this node."""
        spec = spec_in(await anext(inputs, ExecInput()))
        if spec.port or spec.check_only:
            raise InvalidArgument(
                "a worker's socket does not forward ports", hint="Run `swarmnet port-forward` on a manager."
            )
        check_command(spec)
        task = _running_task(self._tasks(), spec.ref)
        spec.ref = task.meta.id
        # A warning, because the swarm's events will not have it.
        log.warning("local exec", task=spec.ref, name=_name(task), program=program_name(spec), user=spec.user)
        async with aclosing(self._sessions.run_local(spec, inputs)) as outputs:
            async for output in outputs:
                yield output

    def _resolve(self, ref: str) -> str:
        """Return a service's or task's whole name or ID, given that or a unique ID prefix."""
        tasks = self._tasks()
        if any(ref in _refs_of(each) for each in tasks):
            return ref
        ids = {
            id_ for each in tasks for id_ in (each.meta.id, each.service_id) if ref and id_.startswith(ref)
        }
        if len(ids) != 1:
            missing = NotFound(f"no such task or service on this node: {ref}", hint=_SEE_PS)
            raise missing.with_details(kind="service", ref=ref)
        return ids.pop()


def down_tasks(assigned: Iterable[AssignedTask], *, is_connected: bool) -> list[DownTask]:
    """Return the services' tasks that should run but have ended or, without a manager, have not started."""
    down = [_listed(each) for each in assigned if _is_down(each.task, is_connected=is_connected)]
    return [
        DownTask(task_id=each.meta.id, name=_name(each), reason=_reason(each))
        for each in sorted(down, key=lambda each: (each.spec.name, each.slot))
    ]


def _is_down(task: types.Task, *, is_connected: bool) -> bool:
    if task.spec.mesh or is_attachment(task) or not is_wanted(task):
        return False
    if is_ended(task):
        return not (is_job(task.spec) and task.state == types.TASK_STATE_COMPLETE)
    return not (is_connected or is_running(task) or is_starting(task))


def _reason(task: types.Task) -> str:
    return ": ".join(filter(None, (shown_state(task).lower(), one_line(task.message))))[:_MAX_REASON_LENGTH]


def _listed(assigned: AssignedTask) -> types.Task:
    """Return a copy of the task without the parts of its spec that may hold secrets."""
    task, spec = types.Task(), assigned.task.spec
    task.CopyFrom(assigned.task)
    name = spec.name or assigned.service_name
    task.spec.CopyFrom(types.ServiceSpec(name=name, image=spec.image, mode=spec.mode, endpoint=spec.endpoint))
    return task


def _name(task: types.Task) -> str:
    return task_name(task.spec.name, task.slot, task.node_id)


def _refs_of(task: types.Task) -> set[str]:
    return {task.meta.id, _name(task), task.service_id, task.spec.name} - {""}


def _running_task(tasks: Sequence[types.Task], ref: str) -> types.Task:
    """Find a task by name or ID prefix: a running one, or else one that is not healthy yet."""
    named = [each for each in tasks if ref and (ref == _name(each) or each.meta.id.startswith(ref))]
    matches = list(filter(is_running, named)) or list(filter(is_starting, named))
    check_unambiguous(ref, matches)
    if not matches:
        missing = NotFound(f"no such running task on this node: {ref}", hint=_SEE_PS)
        raise missing.with_details(kind="task", ref=ref)
    return matches[0]
