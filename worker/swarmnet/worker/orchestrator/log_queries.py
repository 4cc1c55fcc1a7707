"""What tasks of this node wrote, for who follows their logs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.shim import tasklog

_MOST_BYTES: Final = 1024 * 1024
"""The limit of one answer, for all tasks together."""
_RECORD_BYTES: Final = 24
"""What a line takes besides what was written."""
_LEAST_BYTES: Final = 16 * 1024
"""The share of each task, while there is room."""


def read_logs(
    question: dispatcher.LogQuestion, folder_of: Callable[[str], Path | None]
) -> dispatcher.LogAnswer:
    """What follows the position in the log of each task. Blocks for files."""
    answer = dispatcher.LogAnswer()
    since_ns = question.since.ToNanoseconds()
    left = _MOST_BYTES
    for number, asked in enumerate(question.tasks):
        folder = folder_of(asked.task_id)
        position = asked.position
        if folder is not None and left > 0:
            if not position and asked.tail >= 0:
                position = tasklog.tail(str(folder), asked.tail)
            share = max(left // (len(question.tasks) - number), _LEAST_BYTES)  # who writes most leaves some
            lines, end = tasklog.read(str(folder), position, share)
            answer.lines.extend(_line(asked.task_id, line) for line in lines if line.at_ns >= since_ns)
            answer.more |= end > position
            left -= sum(len(line.data) + _RECORD_BYTES for line in lines)
            position = end
        answer.next.add(task_id=asked.task_id, position=position, tail=-1 if position else asked.tail)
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
