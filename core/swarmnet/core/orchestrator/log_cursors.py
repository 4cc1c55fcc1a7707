"""The progress of a log request, which reads the tasks' logs in rounds."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator import log_gaps
from swarmnet.core.orchestrator.attached import is_external
from swarmnet.core.orchestrator.task_display import task_name
from swarmnet.core.orchestrator.tasks import is_ended, is_placed

FOLLOW_PAUSE_S: Final = 0.25
"""The pause after a round that caught up with every log, when following."""


def sort_by_time(piece: control.ServiceLogsPiece) -> control.ServiceLogsPiece:
    piece.lines.sort(key=lambda line: line.at.ToNanoseconds())
    return piece


def has_news(piece: control.ServiceLogsPiece) -> bool:
    return bool(piece.lines or piece.gaps or piece.positions)


def _with_logs(tasks: Sequence[types.Task]) -> dict[str, types.Task]:
    return {
        task.meta.id: task for task in tasks if task.node_id and is_placed(task) and not is_external(task)
    }


class LogCursors:
    """The read position in each task's log. Unless `ends_are_final`, an ended task may write again.

    `reader_id` identifies a request that follows the logs to the nodes.
    """

    def __init__(
        self, request: control.ServiceLogsRequest, reader_id: str, *, ends_are_final: bool = True
    ) -> None:
        self._ends_are_final = ends_are_final
        self._follow = request.follow
        self._follower = reader_id if request.follow else ""
        self._since = request.since
        self._tail = request.tail if request.HasField("tail") else -1
        self._next = {
            id_: dispatcher.LogPosition(task_id=id_, position=position, tail=-1)
            for id_, position in request.positions.items()
        }
        self._first: set[str] | None = None
        """The tasks of the first round. Later ones are read only with `follow`, and then from their start."""
        self._unread: dict[str, types.Task] = {}
        """The tasks whose logs may have more, including those that have been deleted since."""
        self._deleted: set[str] = set()
        self._exhausted: set[str] = set()
        self._answered_after_end: set[str] = set()
        self._unresponsive: set[str] = set()
        self._without_log: set[str] = set()
        self._gaps: list[types.LogGap] = []
        self._has_answers = False
        self.more = False
        """True if a node reported more lines that can be read immediately."""

    def questions(self, tasks: Sequence[types.Task]) -> Mapping[str, dispatcher.Question]:
        """Start a round: return the log query for each node, keyed by node ID."""
        self.more = False
        assigned = _with_logs(tasks)
        if self._first is None:
            self._first = set(assigned)
        self._deleted = self._unread.keys() - assigned.keys()
        self._unread = {
            id_: task
            for id_, task in (self._unread | assigned).items()
            if (self._follow or id_ in self._first) and id_ not in self._exhausted
        }
        queries: dict[str, dispatcher.Question] = defaultdict(dispatcher.Question)
        for id_, task in self._unread.items():
            first = dispatcher.LogPosition(task_id=id_, tail=self._tail if id_ in self._first else -1)
            logs = queries[task.node_id].logs
            logs.tasks.append(self._next.get(id_, first))
            logs.tasks[-1].has_started = task.HasField("started_at")
            logs.since.CopyFrom(self._since)
            logs.follower = self._follower
        return queries

    def has_new(self, tasks: Sequence[types.Task]) -> bool:
        """Report whether a task has been assigned since the round began."""
        return bool(_with_logs(tasks).keys() - self._unread.keys() - self._exhausted)

    def record_answer(
        self,
        node_id: str,
        node: types.Node | None,
        answer: dispatcher.Answer,
        piece: control.ServiceLogsPiece,
    ) -> None:
        """Add a node's lines and gaps to `piece`. `node` is None if it has been removed."""
        hostname = (node.hostname if node is not None else "") or node_id
        if answer.error:
            self._record_silence(node_id, node, f"no logs from node {hostname}: {answer.error}", piece)
            return
        self._has_answers = True
        self._unresponsive.discard(node_id)
        self._record_gaps(hostname, answer.logs, piece)
        piece.lines.extend(answer.logs.lines)
        self.more |= answer.logs.more
        for position in answer.logs.next:
            id_, before = position.task_id, self._next.get(position.task_id)
            unchanged = before is not None and before.position == position.position
            if self._is_exhausted(position, answer.logs, unchanged=unchanged):
                self._exhausted.add(id_)
            if self._follow and position.position and not unchanged:
                piece.positions[id_] = position.position
            self._next[id_] = position

    def check_complete(self) -> None:
        """Raise FailedPrecondition if the request, which does not follow, has failed to read a log."""
        log_gaps.check_complete(self._gaps, has_answers=self._has_answers)

    def _is_exhausted(
        self, position: dispatcher.LogPosition, answer: dispatcher.LogAnswer, *, unchanged: bool
    ) -> bool:
        id_ = position.task_id
        if id_ in answer.errors:
            return not self._follow or id_ in self._deleted
        if position.caught_up and not self._follow:
            return True
        task = self._unread.get(id_)
        if task is not None and id_ not in self._deleted and not (self._ends_are_final and is_ended(task)):
            return False
        # The first answer after the end may be to a question from before it.
        was_ended = id_ in self._answered_after_end
        self._answered_after_end.add(id_)
        return was_ended and unchanged and not answer.more

    def _record_silence(
        self, node_id: str, node: types.Node | None, message: str, piece: control.ServiceLogsPiece
    ) -> None:
        tasks = {id_: task for id_, task in self._unread.items() if task.node_id == node_id}
        self._exhausted |= tasks.keys() & self._deleted if self._follow else tasks.keys()
        cause = log_gaps.cause_of_silence(node, list(tasks.values()), self._since)
        if cause is not None and node_id not in self._unresponsive:
            self._unresponsive.add(node_id)
            self._report(types.LogGap(task_ids=tasks, cause=cause), message, piece)

    def _record_gaps(
        self, hostname: str, answer: dispatcher.LogAnswer, piece: control.ServiceLogsPiece
    ) -> None:
        for id_ in sorted(answer.errors.keys() - self._without_log):
            self._without_log.add(id_)
            gap = types.LogGap(task_ids=[id_], cause=types.LOG_GAP_CAUSE_UNREADABLE)
            self._report(gap, f"no logs of task {self._name(id_)} on {hostname}: {answer.errors[id_]}", piece)
        for gap in answer.gaps:
            id_ = next(iter(gap.task_ids), "")
            if gap.cause == types.LOG_GAP_CAUSE_DELETED:
                if id_ in self._without_log:
                    continue
                self._without_log.add(id_)
            self._report(gap, f"task {self._name(id_)} on {hostname}: {log_gaps.describe_loss(gap)}", piece)

    def _report(self, gap: types.LogGap, message: str, piece: control.ServiceLogsPiece) -> None:
        gap.message = message
        piece.gaps.append(gap)
        piece.warnings.append(message)
        if not self._follow:
            self._gaps.append(gap)

    def _name(self, task_id: str) -> str:
        task = self._unread.get(task_id)
        if task is None or not task.spec.name:
            return task_id
        return f"{task_name(task.spec.name, task.slot, task.node_id)}.{task_id[:12]}"
