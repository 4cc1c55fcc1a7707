"""The parser of a Docker engine's log stream, in which each frame holds a line or part of a long line.

      stream (1 stdout, 2 stderr)   0 0 0   size, 4 bytes   2026-01-31T12:00:00.123456789Z text\n

A frame without a final newline continues in the next one. See
https://docs.docker.com/reference/api/engine/#tag/Container/operation/ContainerAttach
"""

import struct
from datetime import datetime
from functools import lru_cache
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import types_pb2 as types

_HEADER: Final = struct.Struct(">BxxxL")
_STDERR: Final = 2


def read_lines(task_id: str, raw: bytes, *, ended: bool) -> tuple[list[types.LogLine], bytes]:
    """Parse log frames. Return the lines and the remaining bytes: a partial frame or an unfinished line.

    The parts of an unfinished line are returned as lines if there is no complete line, or if the log has
    `ended`.
    """
    lines: list[types.LogLine] = []
    if raw[:1].isdigit():
        return _read_terminal_lines(task_id, raw, ended=ended)
    at, whole = 0, (0, 0)
    while len(raw) - at >= _HEADER.size:
        stream, size = _HEADER.unpack_from(raw, at)
        begin = at + _HEADER.size
        if begin + size > len(raw):
            break
        at = begin + size
        lines.append(_line(task_id, raw[begin:at], error=stream == _STDERR))
        if not lines[-1].continued:
            whole = len(lines), at
    count, at = whole if whole[0] and not ended else (len(lines), at)
    return lines[:count], raw[at:]


def _read_terminal_lines(task_id: str, raw: bytes, *, ended: bool) -> tuple[list[types.LogLine], bytes]:
    """Parse the log of a container with a terminal, which has timestamped lines and no frames."""
    *whole, rest = raw.split(b"\n")
    if ended and rest:
        whole, rest = [*whole, rest], b""
    return [_line(task_id, each.removesuffix(b"\r") + b"\n", error=False) for each in whole], rest


def _line(task_id: str, written: bytes, *, error: bool) -> types.LogLine:
    time, _, text = written.partition(b" ")
    whole, _, fraction = time.removesuffix(b"Z").partition(b".")
    at = Timestamp(seconds=_seconds(whole), nanos=int(fraction.ljust(9, b"0") or 0))
    data = text.removesuffix(b"\n")
    return types.LogLine(task_id=task_id, at=at, error=error, data=data, continued=data == text)


@lru_cache(maxsize=64)
def _seconds(time: bytes) -> int:
    return int(datetime.fromisoformat(f"{time.decode()}+00:00").timestamp())
