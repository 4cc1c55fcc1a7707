"""The client with which the CNI and netavark plugins call the worker.

A runtime starts a plugin for every container, and importing gRPC would take longer than attaching. So a call
is one JSON message each way on a SOCK_SEQPACKET socket, with the container's namespace as a descriptor.
"""

from __future__ import annotations

import json
import os
import socket
from typing import Any, Final

from swarmnet.core.errors import BY_REASON, Internal, InvalidArgument, PermissionDenied, Unavailable

SOCKET_NAME: Final = "plugin.sock"
MAX_MESSAGE_BYTES: Final = 200_000
ATTACH_TIMEOUT_S: Final = 60.0
Document = dict[str, Any]


class BadNamespace(InvalidArgument):
    """The container's namespace or interface name cannot be used."""

    reason = "BAD_NAMESPACE"


def call(run_dir: str | None, method: str, *descriptors: int, **arguments: object) -> Document:
    """Call the worker and return its result, or raise its error. Raise Unavailable if it does not answer."""
    path = os.path.join(run_dir or "/run/swarmnet", SOCKET_NAME)
    request = json.dumps({"method": method, **arguments}).encode()
    if len(request) > MAX_MESSAGE_BYTES:
        raise InvalidArgument(f"the request is larger than {MAX_MESSAGE_BYTES} bytes")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as worker:
            worker.settimeout(2 * ATTACH_TIMEOUT_S)
            worker.connect(path)
            socket.send_fds(worker, [request], descriptors)
            if not (received := worker.recv(MAX_MESSAGE_BYTES)):
                raise ConnectionResetError("it closed the connection")
    except PermissionError:
        raise PermissionDenied(
            "only root can attach containers to a swarmnet network", hint="Run the container as root."
        ) from None
    except OSError as error:
        raise Unavailable(
            f"cannot reach swarmnet-worker at {path}: {error.strerror or error}",
            hint="Start it with `systemctl start swarmnet-worker`, and try again.",
        ) from None
    reply: Document = json.loads(received)
    if "error" in reply:
        kind = (BY_REASON | {BadNamespace.reason: BadNamespace}).get(reply["reason"], Internal)
        raise kind(reply["error"], hint=reply["hint"])
    return reply


def attach(run_dir: str | None, key: list[str], namespace: str, network: str, names: list[str]) -> Document:
    """Attach a namespace, and return its MAC, addresses and resolver. `key` is as in `records.Key`."""
    try:
        descriptor = os.open(namespace, os.O_RDONLY | os.O_NONBLOCK)
    except OSError as error:
        raise BadNamespace(f"cannot open the network namespace {namespace}: {error.strerror}") from None
    try:
        path = os.path.abspath(namespace)
        return call(run_dir, "attach", descriptor, key=key, namespace=path, network=network, names=names)
    finally:
        os.close(descriptor)
