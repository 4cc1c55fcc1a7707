"""The texts that releases up to 0.5.0 use in place of reason codes.

Those releases match these texts in what this one sends, so they must not change. This release matches them
only in what arrives without a code.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from swarmnet.api.v1 import types_pb2 as types

NODE_LEFT: Final = "it left the swarm"
NODE_REFUSED: Final = "refused: "


def message_crc(message: str) -> int:
    return crc32(message.encode())


def has_current_codes(stored: types.Node) -> bool:
    """Report whether the codes belong to the message. An older manager rewrites only the message."""
    return stored.message_crc == message_crc(stored.message)


def node_absence(message: str) -> types.Absence.ValueType:
    return types.ABSENCE_LEFT if message == NODE_LEFT else types.ABSENCE_UNSPECIFIED


def is_node_refusal(message: str) -> bool:
    return message.startswith(NODE_REFUSED)
