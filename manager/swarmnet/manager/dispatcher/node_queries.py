"""Node queries: the leader's questions to workers, sent over their dispatcher sessions with a timeout."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from itertools import count
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.limits import DISK_WORK_TIMEOUT_S, NODE_QUERY_TIMEOUT_S
from swarmnet.manager.dispatcher.session import WorkerSession
from swarmnet.manager.slices import Turns

_NOT_CONNECTED: Final = "it has no session with the managers"
_TIMED_OUT: Final = f"no answer within {NODE_QUERY_TIMEOUT_S:g} s"
_FELL_SILENT: Final = "it stopped answering during the work, which may still finish"
_UNREAD_ANSWERS: Final = 2
"""One sign of progress, and the result."""
_QUESTIONS_PER_TURN: Final = 16
"""Questions sent per event loop iteration. Writing to hundreds of streams in one would block the loop."""


class NodeQueries:
    """Sends questions over the open `sessions`, which are keyed by node id. Late answers are dropped.

    `flush` queues a node's current assignment, which must precede a question about it.
    """

    def __init__(
        self, sessions: Mapping[str, WorkerSession], flush: Callable[[str], Awaitable[None]]
    ) -> None:
        self._flush = flush
        self._sessions = sessions
        self._ids = count(1)
        self._turns = Turns(_QUESTIONS_PER_TURN)
        self._waiting: dict[tuple[str, int], asyncio.Queue[dispatcher.Answer]] = {}

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        """Ask the nodes and return their answers by node id. A node that does not answer gets one with
        `error` set.
        """
        answers = await asyncio.gather(*(self._ask(node_id, question) for node_id in node_ids))
        return dict(zip(node_ids, answers, strict=True))

    def take(self, node_id: str, answer: dispatcher.Answer) -> None:
        waiting = self._waiting.get((node_id, answer.id))
        if waiting is not None and (waiting.empty() if answer.in_progress else not waiting.full()):
            waiting.put_nowait(answer)

    async def _ask(self, node_id: str, question: dispatcher.Question) -> dispatcher.Answer:
        await self._turns.take()
        session = self._sessions.get(node_id)
        if session is None:
            return dispatcher.Answer(error=_NOT_CONNECTED)
        asked = dispatcher.Question()
        asked.CopyFrom(question)
        asked.id = next(self._ids)
        key = node_id, asked.id
        self._waiting[key] = asyncio.Queue(_UNREAD_ANSWERS)
        try:
            async with asyncio.timeout(NODE_QUERY_TIMEOUT_S):
                if asked.HasField("applied"):
                    await self._flush(node_id)
                session.ask(asked)
                answer = await self._waiting[key].get()
            is_working = answer.in_progress and asked.is_disk_work
            return await _wait_for_result(self._waiting[key]) if is_working else answer
        except TimeoutError:
            return dispatcher.Answer(error=_TIMED_OUT)
        finally:
            del self._waiting[key]


async def _wait_for_result(answers: asyncio.Queue[dispatcher.Answer]) -> dispatcher.Answer:
    """Wait for as long as the worker keeps reporting that it is at work."""
    try:
        async with asyncio.timeout(DISK_WORK_TIMEOUT_S + NODE_QUERY_TIMEOUT_S):
            while True:
                async with asyncio.timeout(NODE_QUERY_TIMEOUT_S):
                    if not (answer := await answers.get()).in_progress:
                        return answer
    except TimeoutError:
        return dispatcher.Answer(error=_FELL_SILENT)
