"""The log rotation options of docker's json-file and local log drivers."""

from __future__ import annotations

from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import size_bytes

FILE_DRIVERS: Final = ("", "json-file", "local")
"""The log drivers that write files on the node. All other drivers need a Docker engine."""
_MAX_FILES: Final = 1000


class Rotation(NamedTuple):
    """The size and number of a task's log files. None selects the node's default."""

    size_bytes: int | None
    files: int | None


def rotation(driver: types.LogDriver) -> Rotation:
    """Parse a log driver's max-size and max-file options. Raise InvalidArgument for an invalid value."""
    size, files = driver.options.get("max-size"), driver.options.get("max-file")
    max_bytes = size_bytes(size, base=1000) if size is not None else None
    if size is not None and not max_bytes:
        raise InvalidArgument(f"invalid max-size {size!r}", hint="Use a size such as 10m.")
    if files is not None and not (
        files.isascii() and files.isdecimal() and len(files) < 5 and 0 < int(files) <= _MAX_FILES
    ):
        raise InvalidArgument(f"invalid max-file {files!r}", hint=f"Use a number from 1 to {_MAX_FILES}.")
    return Rotation(max_bytes, int(files) if files is not None else None)
