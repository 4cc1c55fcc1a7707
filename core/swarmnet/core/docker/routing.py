"""Routing of a Docker API request to swarmnet or to the host's engine, based only on its HTTP head."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from swarmnet.core.docker.versions import split_path

MAX_HEAD_BYTES: Final = 64 * 1024
VIA: Final = "Swarmnet-Via"
"""The header with the IDs of the gateways that a request, or the request that caused it, has passed."""
_VIA_LINE: Final = re.compile(rf"\r\n{VIA}:([^\r]*)", re.IGNORECASE)
_GATEWAY_ID: Final = re.compile(r"[0-9a-f]+")
_END: Final = b"\r\n\r\n"
_SWARMNET_PATHS: Final = re.compile(
    r"/(_ping|version|info|events|swarm|nodes|services|tasks|secrets|configs|networks)(/.*)?|/containers/create"
    r"|/distribution/.+/json"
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
    has_looped: bool
    """Whether this gateway has sent or caused the request itself."""


def read_head(data: bytes, gateway_id: str) -> Head | None:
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
    added = _close_header(data[: end + 2]) + f"{VIA}: {gateway_id}\r\n".encode()
    return Head(
        for_swarmnet=_SWARMNET_PATHS.fullmatch(path) is not None,
        forwarded=line + b"\r\n" + added + rest,
        has_looped=gateway_id in gateway_ids(_VIA_LINE.findall(data[:end].decode("latin-1"))),
    )


def gateway_ids(values: Iterable[str]) -> tuple[str, ...]:
    """Return the IDs in the values of a request's VIA headers."""
    return tuple(each for value in values for each in _GATEWAY_ID.findall(value))


def _close_header(head: bytes) -> bytes:
    """Return a `Connection: close` header line, or nothing for an upgrade request.

    The engine must close the connection after responding, because the next request may be for swarmnet. An
    upgraded connection ends with its stream anyway.
    """
    return b"" if _UPGRADE.search(head) else b"Connection: close\r\n"
