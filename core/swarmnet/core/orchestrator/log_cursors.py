"""The progress of a log request, which reads the tasks' logs in rounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.tasks import is_ended

FOLLOW_PAUSE_S: Final = 0.25
"""The pause after a round that caught up with every log, when following."""


def sort_by_time(piece: control.ServiceLogsPiece) -> control.ServiceLogsPiece:
    piece.lines.sort(key=lambda line: line.at.ToNanoseconds())
    return piece


class LogCursors:
    """The read position in each task's log. Unless `ends_are_final`, an ended task may write again."""

    def __init__(self, request: control.ServiceLogsRequest, *, ends_are_final: bool = True) -> None:
        self._ends_are_final = ends_are_final
        self._follow = request.follow
        self._since = request.since
        self._tail = request.tail if request.HasField("tail") else -1
        self._next: dict[str, dispatcher.LogPosition] = {}
        self._first: set[str] | None = None
        """The tasks of the first round. Later ones are read only with `follow`, and then from their start."""
        self._exhausted: set[str] = set()
        self._ended: set[str] = set()
        self._unresponsive: set[str] = set()
        self._unreadable: set[str] = set()
        self.more = False
        """True if a node reported more lines that can be read immediately."""

    def questions(self, tasks: Sequence[types.Task]) -> Mapping[str, dispatcher.Question]:
        """Start a round: return the log query for each node, keyed by node ID."""
        self.more = False
        self._ended = {task.meta.id for task in tasks if self._ends_are_final and is_ended(task)}
        assigned = [task for task in tasks if task.node_id and task.state >= types.TASK_STATE_ASSIGNED]
        if self._first is None:
            self._first = {task.meta.id for task in assigned}
        queries: dict[str, dispatcher.Question] = defaultdict(dispatcher.Question)
        for task in assigned:
            id_ = task.meta.id
            if (self._follow or id_ in self._first) and id_ not in self._exhausted:
                first = dispatcher.LogPosition(task_id=id_, tail=self._tail if id_ in self._first else -1)
                logs = queries[task.node_id].logs
                logs.tasks.append(self._next.get(id_, first))
                logs.since.CopyFrom(self._since)
        return queries

    def record_answer(
        self, node_id: str, hostname: str, answer: dispatcher.Answer, piece: control.ServiceLogsPiece
    ) -> None:
        if answer.error:
            if node_id not in self._unresponsive:
                piece.warnings.append(f"no logs from node {hostname}: {answer.error}")
            self._unresponsive.add(node_id)
            return
        self._unresponsive.discard(node_id)
        for task_id in sorted(answer.logs.errors.keys() - self._unreadable):
            piece.warnings.append(f"no logs of task {task_id} on {hostname}: {answer.logs.errors[task_id]}")
            self._unreadable.add(task_id)
        piece.lines.extend(answer.logs.lines)
        self.more |= answer.logs.more
        for position in answer.logs.next:
            before = self._next.get(position.task_id)
            unchanged = before is not None and before.position == position.position
            is_read = unchanged and not answer.logs.more and position.task_id not in answer.logs.errors
            if (position.task_id in self._ended and is_read) or (position.caught_up and not self._follow):
                self._exhausted.add(position.task_id)
            self._next[position.task_id] = position
