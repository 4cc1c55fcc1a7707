"""The last log lines of a task, for the dashboard."""

import asyncio
import re
from collections import defaultdict, deque
from typing import Final, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.client import Client
from swarmnet.core.errors import Cause, SwarmnetError
from swarmnet.core.text.plain import plain

_LINES: Final = 40
_MAX_LINE_LENGTH: Final = 2000
"""Maximum line length in characters."""
_TIMEOUT_S: Final = 15.0
_COLOURS: Final = re.compile("\x1b\\[[0-9;:]*m")


class Tail(TypedDict):
    lines: list[str]
    why: str
    """The reason why lines are missing, if any are."""


async def tail(client: Client, task_id: str) -> Tail:
    """Return a task's last log lines. Errors are reported in the result's `why`, not raised."""
    buffer = _LineBuffer()
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            async for piece in client.ServiceLogs(control.ServiceLogsRequest(ref=task_id, tail=_LINES)):
                buffer.take(piece)
    except SwarmnetError as error:
        if error.details.get("cause") != Cause.INCOMPLETE_LOGS:  # a warning has said that
            buffer.why.append(error.message)
    except TimeoutError:
        buffer.why.append(f"no answer within {_TIMEOUT_S:.0f} s")
    return {"lines": buffer.lines(), "why": "; ".join(buffer.why)}


class _LineBuffer:
    """Reassembles log lines, which arrive in fragments interleaved between stdout and stderr."""

    def __init__(self) -> None:
        self.why: list[str] = []
        self._complete: deque[str] = deque(maxlen=_LINES)
        self._partial: defaultdict[bool, bytes] = defaultdict(bytes)

    def take(self, piece: control.ServiceLogsPiece) -> None:
        self.why += piece.warnings
        for line in piece.lines:
            self._add(line)

    def _add(self, line: types.LogLine) -> None:
        buffered = self._partial.pop(line.error, b"")
        buffered += line.data if len(buffered) < 4 * _MAX_LINE_LENGTH else b""
        if line.continued:
            self._partial[line.error] = buffered
        else:
            self._complete.append(_display_text(buffered))

    def lines(self) -> list[str]:
        return [*self._complete, *map(_display_text, self._partial.values())][-_LINES:]


def _display_text(data: bytes) -> str:
    """Decode and truncate a line, removing colours and escaping other control characters."""
    text = _COLOURS.sub("", data.decode(errors="replace").removesuffix("\r"))
    return plain(text[:_MAX_LINE_LENGTH], kept="\t") + "…" * (len(text) > _MAX_LINE_LENGTH)
