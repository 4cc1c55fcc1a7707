"""Commands inside of tasks: run by the node that has the task, for who may use the API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, NotFound, NotSupportedHere
from swarmnet.manager.control import lookup
from swarmnet.manager.control.noun import Noun

_SPEC_S: Final = 10.0
_LONGEST_NAME: Final = 64


class ExecutionNoun(Noun):
    async def ExecTask(self, request: control.ExecTaskRequest, context: object) -> control.ExecTaskResponse:
        task = await self._about_to_run(request.ref, request.command)
        done = await self._run_briefly(task, request.command)
        return control.ExecTaskResponse(
            out=done.out, err=done.err, exit_code=done.exit_code, truncated=done.truncated
        )

    async def ExecSession(
        self, requests: AsyncIterator[ExecInput], context: object
    ) -> AsyncGenerator[ExecOutput]:
        spec = await _first(requests)
        if spec.detach and (spec.stdin or spec.tty):
            raise InvalidArgument("a detached command has no input and no terminal", hint="Ask for neither.")
        task = await self._about_to_run(spec.ref, spec.command)
        spec.ref = task.meta.id
        try:
            async with aclosing(self._context.talk(task.node_id, spec, requests)) as outputs:
                async for output in outputs:
                    yield output
        except NotSupportedHere as error:
            if not _is_plain(spec):
                remedy = error.hint or f"Upgrade swarmnet-worker on {self._hostname(task.node_id)}."
                raise NotSupportedHere(
                    _cannot(task, error.message),
                    hint=f"{remedy} Until then it runs commands without any options.",
                ) from None
        except FailedPrecondition as error:
            raise FailedPrecondition(_cannot(task, error.message), hint=error.hint) from None
        else:
            return
        done = await self._run_briefly(task, spec.command)
        yield ExecOutput(out=done.out)
        yield ExecOutput(err=done.err)
        yield (
            ExecOutput(error="it wrote more than is shown")
            if done.truncated
            else ExecOutput(exit_code=done.exit_code)
        )

    async def _run_briefly(self, task: types.Task, command: Sequence[str]) -> dispatcher.Execution:
        """Runs a command without input, for a few seconds: workers of any release can do that."""
        question = dispatcher.ExecutionQuestion(task_id=task.meta.id, command=command)
        answers = await self._context.ask([task.node_id], dispatcher.Question(execution=question))
        answer = answers[task.node_id]
        if answer.error:
            raise FailedPrecondition(_cannot(task, answer.error))
        return answer.execution

    async def _about_to_run(self, ref: str, command: Sequence[str]) -> types.Task:
        """The task, once the events tell who runs what program in it; its arguments may be secrets."""
        if not command:
            raise InvalidArgument("no command", hint="Name one: `swarmnet exec TASK COMMAND [ARG...]`.")
        task = self._running_task(ref)
        subject = (task.meta.id, lookup.title(self._store.state, task))
        await self._tell("exec", subject, command=command[0][:_LONGEST_NAME])
        return task

    def _running_task(self, ref: str) -> types.Task:
        """The running task with that id, the beginning of an id, or a name such as web.1. NotFound,
        InvalidArgument."""
        tasks = lookup.running_tasks(self._store.state, ref)
        if len(tasks) > 1:
            ids = ", ".join(task.meta.id for task in tasks[:5])
            raise InvalidArgument(f"task {ref} is ambiguous", hint=f"Name it by its ID: {ids}.")
        if not tasks:
            raise NotFound(f"no such running task: {ref}", hint="`swarmnet ps` lists them.")
        return tasks[0]


async def _first(requests: AsyncIterator[ExecInput]) -> ExecSpec:
    try:
        async with asyncio.timeout(_SPEC_S):
            first = await anext(requests, ExecInput())
    except TimeoutError:
        first = ExecInput()
    if not first.HasField("spec"):
        raise InvalidArgument("a session begins with a spec", hint="`swarmnet exec` does it right.")
    return first.spec


def _cannot(task: types.Task, why: str) -> str:
    return f"cannot run it in task {task.meta.id}: {why}"


def _is_plain(spec: ExecSpec) -> bool:
    """Whether the spec asks for no more than ExecTask does."""
    return spec == ExecSpec(ref=spec.ref, command=spec.command)
