"""Programs inside of tasks that operators talk with: the stream of an operator and that of a worker, joined.

A message is taken from one end only when the one before it has gone to the other: nothing piles up here,
however slow an end is, and whoever sends has to wait.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

import grpc.aio

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.errors import FailedPrecondition, NotFound, NotSupportedHere, Unavailable
from swarmnet.host.node.channel import OF_EARLIER

MessageT = TypeVar("MessageT", ExecInput, ExecOutput)
_LAST: Final = frozenset({"exit_code", "error"})
_UNKNOWN_QUESTION: Final = "this node's swarmnet-worker does not know that question"
"""The answer of 0.1.0 workers."""


class Asking(Protocol):
    async def __call__(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> Mapping[str, dispatcher.Answer]: ...


@dataclass(eq=False, slots=True)
class _Session:
    node_id: str
    inputs: AsyncIterator[ExecInput]
    outputs: AsyncIterator[ExecOutput] | None = None


class ExecSessions:
    """Sessions of the manager that leads. `ask` is Inquiries.ask. `has` says whether a node is still its
    worker: without that, nothing more goes through."""

    def __init__(self, ask: Asking, has: Callable[[str], bool]) -> None:
        self._ask, self._has = ask, has
        self._open: dict[str, _Session] = {}

    async def talk(
        self, node_id: str, spec: ExecSpec, inputs: AsyncIterator[ExecInput]
    ) -> AsyncGenerator[ExecOutput]:
        """What the program writes, until it has ended. NotSupportedHere; FailedPrecondition if it cannot be
        started; Unavailable once its node is lost."""
        session, id_ = _Session(node_id, inputs), secrets.token_hex(16)
        self._open[id_] = session
        try:
            question = dispatcher.Question(exec=dispatcher.ExecQuestion(session_id=id_, spec=spec))
            answer = (await self._ask([node_id], question))[node_id]
            if answer.error == _UNKNOWN_QUESTION:
                raise NotSupportedHere("its swarmnet-worker is release 0.1.0")
            if OF_EARLIER in answer.error:  # the manager that the worker has its session with
                message, _, hint = answer.error.partition("\n")
                raise NotSupportedHere(message, hint=hint)
            if answer.error:
                raise FailedPrecondition(answer.error)
            if session.outputs is not None:
                async for output in _until_gone(session.outputs):
                    if not self._has(node_id):
                        break
                    yield output
                    if output.WhichOneof("message") in _LAST:
                        return
        finally:
            del self._open[id_]
        raise Unavailable(
            "the connection to the task's node broke",
            hint="`swarmnet service ps` tells whether the task still runs: the command may do so, too.",
        )

    async def serve(self, node_id: str, outputs: AsyncIterator[ExecOutput]) -> AsyncGenerator[ExecInput]:
        """Yields what is for the program, to the worker that was asked to run it. NotFound for any other
        worker."""
        first = await anext(outputs, ExecOutput())
        session = self._open.get(first.session_id)
        if session is None or session.node_id != node_id or session.outputs is not None:
            raise NotFound("nobody waits for that program any more")
        session.outputs = outputs
        yield ExecInput()
        async for message in _until_gone(session.inputs):
            if not self._has(node_id):
                return
            yield message


async def _until_gone(messages: AsyncIterator[MessageT]) -> AsyncGenerator[MessageT]:
    """Passes on the messages of another call than the one that reads them: that call may be over before."""
    try:
        async for each in messages:
            yield each
    except (grpc.aio.UsageError, grpc.aio.AbortError):
        return
