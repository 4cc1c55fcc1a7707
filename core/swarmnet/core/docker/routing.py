"""Routing of a Docker API request to swarmnet or to the host's engine, based only on its HTTP head."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from swarmnet.core.docker.versions import split_path

MAX_HEAD_BYTES: Final = 64 * 1024
_END: Final = b"\r\n\r\n"
_SWARMNET_PATHS: Final = re.compile(
    r"/(_ping|version|info|events|swarm|nodes|services|tasks|secrets|configs|networks)(/.*)?|/containers/create"
    r"|/distribution/host(:latest)?/json"
)
_UPGRADE: Final = re.compile(rb"\r\nupgrade[ \t]*:", re.IGNORECASE)


class Head(NamedTuple):
    """The routing decision for one HTTP request.

    `for_swarmnet` is true for swarm requests, and for those that may involve swarm networks, such as `docker
    run`.
    """

    for_swarmnet: bool
    forwarded: bytes
    """The bytes to forward to the engine in place of the bytes that were read."""


def read_head(data: bytes) -> Head | None:
    """Route the HTTP request that starts in `data`. Return None until its headers are complete.

    Raise ValueError if the data is not HTTP or the headers are too large.
    """
    end = data.find(_END)
    if end < 0:
        if len(data) > MAX_HEAD_BYTES:
            raise ValueError("request headers are too large")
        return None
    line, _, rest = data.partition(b"\r\n")
    parts = line.split(b" ")
    if len(parts) != 3 or not parts[2].startswith(b"HTTP/"):
        raise ValueError("the Docker API client did not send an HTTP request")
    path = split_path(parts[1].decode("latin-1").partition("?")[0])[1]
    return Head(
        _SWARMNET_PATHS.fullmatch(path) is not None, line + b"\r\n" + _close_header(data[: end + 2]) + rest
    )


def _close_header(head: bytes) -> bytes:
    """Return a `Connection: close` header line, or nothing for an upgrade request.

    The engine must close the connection after responding, because the next request may be for swarmnet. An
    upgraded connection ends with its stream anyway.
    """
    return b"" if _UPGRADE.search(head) else b"Connection: close\r\n"
