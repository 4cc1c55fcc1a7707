"""Logs: what the tasks of a service wrote, asked of the nodes that have them, round after round."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from itertools import islice
from typing import Any, Final

import grpc.aio

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_table import all_tasks, find_task, task_ids
from swarmnet.manager.control import lookup
from swarmnet.manager.control.noun import Ask, Noun
from swarmnet.manager.orchestrator.tasks import is_ended

_PAUSE_S: Final = 0.25
"""The pause between two rounds without news, for clients that follow."""
_AT_ONCE: Final = 16
"""Nodes that are asked at once."""
_TIMEOUT_S: Final = 1.0
"""Clients that follow do not wait longer for a node: others have news."""
_PIECE_BYTES: Final = 1 << 20
"""Once a piece has this size it is sent: lines of several nodes are in order within one piece."""


class LogNoun(Noun):
    async def ServiceLogs(
        self, request: control.ServiceLogsRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncGenerator[control.ServiceLogsPiece, None]:
        refs = [] if request.all else [self._whole(each) for each in request.refs or [request.ref]]
        await context.send_initial_metadata(())
        asking = _Asking(self._context.ask, _TIMEOUT_S if request.follow else None)
        try:
            async with aclosing(self._pieces(request, refs, asking)) as pieces:
                async for piece in pieces:
                    yield piece
        finally:
            asking.give_up()

    async def _pieces(
        self, request: control.ServiceLogsRequest, refs: Sequence[str], asking: _Asking
    ) -> AsyncGenerator[control.ServiceLogsPiece, None]:
        reading = _Reading(request)
        while True:
            asked = reading.questions(self._tasks_of(refs))
            piece, size = control.ServiceLogsPiece(), 0
            async with aclosing(asking.answers(asked)) as answers:
                async for node_id, answer in answers:
                    reading.take(node_id, self._hostname(node_id) or node_id, answer, piece)
                    size += answer.ByteSize()
                    if size > _PIECE_BYTES:
                        yield _sorted(piece)
                        piece, size = control.ServiceLogsPiece(), 0
            if piece.lines or piece.warnings:
                yield _sorted(piece)
            if not reading.more:
                if not request.follow:
                    return
                await asyncio.sleep(_PAUSE_S)

    def _whole(self, ref: str) -> str:
        """What to look up in each round: the id of a service or task, or the name of a place (web.1).
        NotFound."""
        state = self._store.state
        with suppress(NotFound):
            return lookup.service(state, ref).meta.id
        if lookup.named_tasks(state, ref):
            return ref
        matches = [each for each in task_ids(state) if ref and each.startswith(ref)]
        if len(matches) != 1:
            raise NotFound(f"no such task or service: {ref}", hint="`swarmnet service ls` lists services.")
        return matches[0]

    def _tasks_of(self, refs: Sequence[str]) -> Sequence[types.Task]:
        """The tasks that are there of these; without any, those of all services but the mesh's."""
        if not refs:
            return [task for task in all_tasks(self._store.state) if not task.spec.mesh]
        return list({task.meta.id: task for ref in refs for task in self._tasks(ref)}.values())

    def _tasks(self, ref: str) -> Iterable[types.Task]:
        state = self._store.state
        if (task := find_task(state, ref)) is not None:
            return [task]
        return state.get_index(Placement).tasks_of(ref).values() or lookup.named_tasks(state, ref)


def _sorted(piece: control.ServiceLogsPiece) -> control.ServiceLogsPiece:
    piece.lines.sort(key=lambda line: line.at.ToNanoseconds())
    return piece


class _Asking:
    """Asks a few nodes at a time, as their answers may be large. After `patience_s` without an answer a round
    ends, and those that are still asked are heard in a later one; None: a round has the answers of all."""

    def __init__(self, ask: Ask, patience_s: float | None) -> None:
        self._ask, self._patience_s = ask, patience_s
        self._under_way: dict[asyncio.Task[Mapping[str, dispatcher.Answer]], str] = {}

    async def answers(
        self, questions: Mapping[str, dispatcher.Question]
    ) -> AsyncGenerator[tuple[str, dispatcher.Answer], None]:
        """The answers of the nodes, as they come."""
        asked = set(self._under_way.values())
        waiting = iter([each for each in questions.items() if each[0] not in asked])
        while True:
            for node_id, question in islice(waiting, _AT_ONCE - len(self._under_way)):
                self._under_way[asyncio.create_task(self._ask([node_id], question))] = node_id
            if not self._under_way:
                return
            done, _ = await asyncio.wait(
                self._under_way, timeout=self._patience_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                return
            for asking in done:
                node_id = self._under_way.pop(asking)
                yield node_id, asking.result()[node_id]

    def give_up(self) -> None:
        for asking in self._under_way:
            asking.cancel()


class _Reading:
    """How far each task's log was read."""

    def __init__(self, request: control.ServiceLogsRequest) -> None:
        self._since = request.since
        self._tail = request.tail if request.HasField("tail") else -1
        self._next: dict[str, dispatcher.LogPosition] = {}
        self._over: set[str] = set()
        self._ended: set[str] = set()
        self._silent: set[str] = set()
        self.more = False
        """Whether there may be more to read at once."""

    def questions(self, tasks: Sequence[types.Task]) -> Mapping[str, dispatcher.Question]:
        """What to ask, by node."""
        self.more = False
        self._ended = {task.meta.id for task in tasks if is_ended(task)}
        asked: dict[str, dispatcher.Question] = defaultdict(dispatcher.Question)
        for task in tasks:
            id_ = task.meta.id
            if task.node_id and task.state >= types.TASK_STATE_ASSIGNED and id_ not in self._over:
                first = dispatcher.LogPosition(task_id=id_, tail=self._tail)
                logs = asked[task.node_id].logs
                logs.tasks.append(self._next.get(id_, first))
                logs.since.CopyFrom(self._since)
        return asked

    def take(
        self, node_id: str, hostname: str, answer: dispatcher.Answer, piece: control.ServiceLogsPiece
    ) -> None:
        if answer.error:
            if node_id not in self._silent:
                piece.warnings.append(f"no logs from node {hostname}: {answer.error}")
            self._silent.add(node_id)
            return
        self._silent.discard(node_id)
        piece.lines.extend(answer.logs.lines)
        self.more |= answer.logs.more
        for position in answer.logs.next:
            before = self._next.get(position.task_id)
            stands = before is not None and before.position == position.position
            if position.task_id in self._ended and stands and not answer.logs.more:
                self._over.add(position.task_id)
            self._next[position.task_id] = position
