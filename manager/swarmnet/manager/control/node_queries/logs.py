"""The ServiceLogs RPC, which polls the tasks' nodes for log lines in rounds."""

import asyncio
import secrets
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from itertools import islice
from typing import Any, Final

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound
from swarmnet.core.orchestrator.log_cursors import FOLLOW_PAUSE_S, LogCursors, has_news, sort_by_time
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_table import all_tasks, find_task
from swarmnet.manager.control.context import Ask, HandlerGroup
from swarmnet.manager.specs import lookup

_MAX_CONCURRENT_QUERIES: Final = 16
"""The number of nodes that are queried concurrently."""
_TIMEOUT_S: Final = 1.0
"""The longest wait for a node when following, so that a slow node does not delay other nodes' lines."""
_CHECKS_PER_PAUSE: Final = 5
_PIECE_BYTES: Final = 1 << 20
"""The size at which a response message is sent. Lines are sorted by time only within one message."""


class LogHandlers(HandlerGroup):
    async def ServiceLogs(
        self, request: control.ServiceLogsRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncGenerator[control.ServiceLogsPiece]:
        refs = [] if request.all else [self._resolve_ref(each) for each in request.refs or [request.ref]]
        await context.send_initial_metadata(())
        poller = _Poller(self._context.ask, _TIMEOUT_S if request.follow else None)
        try:
            async with aclosing(self._pieces(request, refs, poller)) as pieces:
                async for piece in pieces:
                    yield piece
        finally:
            poller.cancel()

    async def _pieces(
        self, request: control.ServiceLogsRequest, refs: Sequence[str], poller: _Poller
    ) -> AsyncGenerator[control.ServiceLogsPiece]:
        cursors = LogCursors(request, secrets.token_hex(8))
        while True:
            version = self._store.state.table_version(types.Task)
            queries = cursors.questions(self._tasks_of(refs))
            piece, size = control.ServiceLogsPiece(), 0
            async with aclosing(poller.answers(queries)) as answers:
                async for node_id, answer in answers:
                    cursors.record_answer(node_id, self._store.state.get(types.Node, node_id), answer, piece)
                    size += answer.ByteSize()
                    if size > _PIECE_BYTES:
                        yield sort_by_time(piece)
                        piece, size = control.ServiceLogsPiece(), 0
            if has_news(piece):
                yield sort_by_time(piece)
            if not cursors.more:
                if not request.follow:
                    cursors.check_complete()
                    return
                await self._pause(refs, cursors, version)

    async def _pause(self, refs: Sequence[str], cursors: LogCursors, version: int) -> None:
        """Wait for the next round. A new task ends the wait, so that its node holds its first output."""
        for _ in range(_CHECKS_PER_PAUSE):
            await asyncio.sleep(FOLLOW_PAUSE_S / _CHECKS_PER_PAUSE)
            before, version = version, self._store.state.table_version(types.Task)
            if version != before and cursors.has_new(self._tasks_of(refs)):
                return

    def _resolve_ref(self, ref: str) -> str:
        """Resolve the argument of `service logs` to a service ID, a task ID or a task name such as web.1.

        Raise NotFound if nothing matches.
        """
        state = self._store.state
        with suppress(NotFound):
            return lookup.service(state, ref).meta.id
        if lookup.named_tasks(state, ref):
            return ref
        matches = lookup.tasks_with_prefix(state, ref)
        if len(matches) != 1:
            raise NotFound(
                f"no such task or service: {ref}", hint="Run `swarmnet service ls` to list services."
            ).with_details(kind="service", ref=ref)
        return matches[0].meta.id

    def _tasks_of(self, refs: Sequence[str]) -> Sequence[types.Task]:
        """Return the current tasks of `refs`, or all tasks except the routing mesh's if `refs` is empty."""
        if not refs:
            return [task for task in all_tasks(self._store.state) if not task.spec.mesh]
        return list({task.meta.id: task for ref in refs for task in self._tasks(ref)}.values())

    def _tasks(self, ref: str) -> Iterable[types.Task]:
        state = self._store.state
        if (task := find_task(state, ref)) is not None:
            return [task]
        return state.get_index(Placement).tasks_of(ref).values() or lookup.named_tasks(state, ref)


class _Poller:
    """A poller that queries a few nodes at a time, because their responses can be large.

    A round ends after `timeout_s` without a response; pending queries carry over to the next round. If
    `timeout_s` is None, a round waits for every node.
    """

    def __init__(self, ask: Ask, timeout_s: float | None) -> None:
        self._ask, self._timeout_s = ask, timeout_s
        self._pending: dict[asyncio.Task[Mapping[str, dispatcher.Answer]], str] = {}

    async def answers(
        self, questions: Mapping[str, dispatcher.Question]
    ) -> AsyncGenerator[tuple[str, dispatcher.Answer]]:
        """Send each node its query, and yield (node ID, response) pairs as they arrive."""
        busy = set(self._pending.values())
        waiting = iter([each for each in questions.items() if each[0] not in busy])
        while True:
            for node_id, question in islice(waiting, _MAX_CONCURRENT_QUERIES - len(self._pending)):
                self._pending[asyncio.create_task(self._ask([node_id], question))] = node_id
            if not self._pending:
                return
            done, _ = await asyncio.wait(
                self._pending, timeout=self._timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                return
            for poller in done:
                node_id = self._pending.pop(poller)
                yield node_id, poller.result()[node_id]

    def cancel(self) -> None:
        for poller in self._pending:
            poller.cancel()
