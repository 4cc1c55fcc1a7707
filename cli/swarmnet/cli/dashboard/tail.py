"""The last lines that a task wrote, for the dashboard's page."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict, deque
from typing import Final, TypedDict

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.client import Client
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.text.plain import plain

_LINES: Final = 40
_LONGEST: Final = 2000
"""The most characters of a line."""
_TIMEOUT_S: Final = 15.0
_COLOURS: Final = re.compile("\x1b\\[[0-9;:]*m")


class Tail(TypedDict):
    lines: list[str]
    why: str
    """Why there are no lines, or not the last ones."""


async def tail(client: Client, task_id: str) -> Tail:
    """The last lines of a task. Whatever goes wrong is in the answer."""
    reading = _Reading()
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            async for piece in client.ServiceLogs(control.ServiceLogsRequest(ref=task_id, tail=_LINES)):
                reading.take(piece)
    except SwarmnetError as error:
        reading.why.append(error.message)
    except TimeoutError:
        reading.why.append(f"no answer within {_TIMEOUT_S:.0f} s")
    return {"lines": reading.lines(), "why": "; ".join(reading.why)}


class _Reading:
    """Puts lines together: long ones come in parts, of both streams at once."""

    def __init__(self) -> None:
        self.why: list[str] = []
        self._whole: deque[str] = deque(maxlen=_LINES)
        self._begun: defaultdict[bool, bytes] = defaultdict(bytes)

    def take(self, piece: control.ServiceLogsPiece) -> None:
        self.why += piece.warnings
        for line in piece.lines:
            self._add(line)

    def _add(self, line: types.LogLine) -> None:
        begun = self._begun.pop(line.error, b"")
        begun += line.data if len(begun) < 4 * _LONGEST else b""
        if line.continued:
            self._begun[line.error] = begun
        else:
            self._whole.append(_shown(begun))

    def lines(self) -> list[str]:
        return [*self._whole, *map(_shown, self._begun.values())][-_LINES:]


def _shown(data: bytes) -> str:
    """The line without colours. What would move a terminal's cursor is text here."""
    text = _COLOURS.sub("", data.decode(errors="replace").removesuffix("\r"))
    return plain(text[:_LONGEST], kept="\t") + "…" * (len(text) > _LONGEST)
