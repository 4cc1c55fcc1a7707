"""The reason codes of nodes and tasks that earlier releases stored with only a message."""

from zlib import crc32

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.wording import (
    NODE_LEFT,
    NODE_REFUSED,
    TASK_PULLING,
    TASK_RESTART_DELAY,
    TASK_STARTING,
)


def message_crc(message: str) -> int:
    return crc32(message.encode())


def has_current_codes(stored: types.Node | types.Task) -> bool:
    """Report whether the codes belong to the message. Earlier releases rewrote only the message."""
    return stored.message_crc == message_crc(stored.message)


def node_absence(message: str) -> types.Absence.ValueType:
    return types.ABSENCE_LEFT if message == NODE_LEFT else types.ABSENCE_UNSPECIFIED


def is_node_refusal(message: str) -> bool:
    return message.startswith(NODE_REFUSED)


def task_reason(task: types.Task) -> types.TaskReason.ValueType:
    if task.message.startswith(TASK_PULLING):
        return types.TASK_REASON_PULLING
    if task.message.startswith(TASK_STARTING):
        return types.TASK_REASON_STARTING
    if task.message == TASK_RESTART_DELAY:
        return types.TASK_REASON_RESTART_DELAY
    if task.message == f"waits until task {task.after} has stopped":
        return types.TASK_REASON_PREDECESSOR
    if task.message and task.state == types.TASK_STATE_NEW:  # from the allocator
        return types.TASK_REASON_ADDRESS
    if task.message and task.state == types.TASK_STATE_PENDING:  # from its scheduler
        return types.TASK_REASON_NO_NODE
    return types.TASK_REASON_UNSPECIFIED
