"""The writer of a task's message and its reason code, and the reader of that code."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.migrations import messages


class NetworkHint(str):
    """The hint of a running task whose worker cannot give it all of its networking."""

    __slots__ = ()


def set_task_message(
    task: types.Task, message: str, reason: types.TaskReason.ValueType = types.TASK_REASON_UNSPECIFIED
) -> None:
    task.message, task.reason = message, reason
    task.message_crc = messages.message_crc(message) if reason else 0


def reason_of(task: types.Task) -> types.TaskReason.ValueType:
    return task.reason if task.reason and messages.has_current_codes(task) else messages.task_reason(task)
