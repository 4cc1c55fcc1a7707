"""How much of what a task writes is kept: options of docker's log drivers json-file and local."""

from __future__ import annotations

from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import size_bytes

FILES: Final = ("", "json-file", "local")
"""The drivers whose logs are files on the node. All other drivers are an engine's."""
_MOST_FILES: Final = 1000


class Rotation(NamedTuple):
    """The limits of a task's log. None stands for the node's own default."""

    size_bytes: int | None
    files: int | None


def rotation(driver: types.LogDriver) -> Rotation:
    """The limits that the driver's options set. InvalidArgument for what cannot be read."""
    size, files = driver.options.get("max-size"), driver.options.get("max-file")
    most_bytes = size_bytes(size, base=1000) if size is not None else None
    if size is not None and not most_bytes:
        raise InvalidArgument(f"invalid max-size {size!r}", hint="Write it as 10m.")
    if files is not None and not (
        files.isascii() and files.isdecimal() and len(files) < 5 and 0 < int(files) <= _MOST_FILES
    ):
        raise InvalidArgument(f"invalid max-file {files!r}", hint=f"Use a number from 1 to {_MOST_FILES}.")
    return Rotation(most_bytes, int(files) if files is not None else None)
