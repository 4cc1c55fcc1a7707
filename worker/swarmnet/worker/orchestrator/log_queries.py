"""Log queries for the process tasks of this node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.shim import tasklog

_MAX_BYTES: Final = 1024 * 1024
"""The size limit of one reply, for all tasks together."""
_RECORD_BYTES: Final = 24
"""The size charged for each line in addition to its data."""
_MIN_SHARE_BYTES: Final = 16 * 1024
"""The minimum share of a reply for each task, until the reply is full."""


def read_logs(
    question: dispatcher.LogQuestion, folder_of: Callable[[str], Path | None]
) -> dispatcher.LogAnswer:
    """Return each task's log lines after its requested position, and the next positions. This blocks."""
    answer = dispatcher.LogAnswer()
    since_ns = question.since.ToNanoseconds()
    left = _MAX_BYTES
    for number, requested in enumerate(question.tasks):
        folder = folder_of(requested.task_id)
        position = requested.position
        if folder is not None and left > 0:
            # a busy task leaves room for the rest
            share = max(left // (len(question.tasks) - number), _MIN_SHARE_BYTES)
            try:
                if not position and requested.tail >= 0:
                    position = tasklog.tail(str(folder), requested.tail)
                lines, end = tasklog.read(str(folder), position, share)
            except OSError as error:
                lines, end = [], position
                if not isinstance(error, FileNotFoundError):  # a task that never started has no directory
                    answer.errors[requested.task_id] = error.strerror or str(error)
            answer.lines.extend(_line(requested.task_id, line) for line in lines if line.at_ns >= since_ns)
            answer.more |= end > position
            left -= sum(len(line.data) + _RECORD_BYTES for line in lines)
            position = end
        answer.next.add(task_id=requested.task_id, position=position, tail=-1 if position else requested.tail)
    return answer


def _line(task_id: str, line: tasklog.Line) -> types.LogLine:
    seconds, nanos = divmod(line.at_ns, 10**9)
    return types.LogLine(
        task_id=task_id,
        at=Timestamp(seconds=seconds, nanos=nanos),
        error=line.error,
        data=line.data,
        continued=line.continued,
    )
