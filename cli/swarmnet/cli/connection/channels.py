"""Channels to an endpoint, and what goes wrong with them.

grpc is imported when the first channel is made: `--help` and bad options are answered without it.
"""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Final, Protocol, TypeVar, cast

from swarmnet.cli.connection.endpoint import Credentials, Endpoint, read_pem
from swarmnet.core.errors import (
    InvalidArgument,
    NotAManager,
    OutcomeUnknown,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.grpc_channels import DIRECT, MANAGER_NAME
from swarmnet.core.limits import MAX_ANSWER_BYTES
from swarmnet.host.imports import hollow

if TYPE_CHECKING:
    import grpc

    from swarmnet.client.failures import NotSent

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")
_Request_contra = TypeVar("_Request_contra", contravariant=True)
_Response_co = TypeVar("_Response_co", covariant=True)

NOT_A_MANAGER: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)
NOT_IN_A_SWARM: Final = (
    "This node is not a swarm manager. Use `swarmnet swarm init` or `swarmnet swarm join` to connect "
    "this node to a swarm and try again."
)
_CONNECT_TIMEOUT_S: Final = 3.0
_CHANNEL_OPTIONS: Final = (
    DIRECT,
    ("grpc.min_reconnect_backoff_ms", 3000),
    ("grpc.max_receive_message_length", MAX_ANSWER_BYTES),
)
_KEEPALIVE: Final = (
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
)
"""A manager that hangs, or whose host died, does not say so: without these, whoever follows something there,
or has a terminal in a task, would wait for ever."""


class Unary(Protocol[_Request_contra, _Response_co]):
    """One rpc of a stub, ready to be called."""

    def __call__(self, request: _Request_contra, /, timeout: float | None = None) -> _Response_co: ...


def refusal(endpoint: Endpoint) -> str:
    """Why nobody can be reached there; empty when somebody accepts connections."""
    try:
        if endpoint.path:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.connect(endpoint.path)
        else:
            socket.create_connection((endpoint.host, endpoint.port), _CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return (error.strerror or str(error) or type(error).__name__).lower()
    return ""


def open_channel(endpoint: Endpoint, credentials: Credentials | None) -> grpc.Channel:
    """A channel to somebody who accepts connections; InvalidArgument for an unreadable certificate file."""
    _load_grpc()
    import grpc

    if endpoint.path:
        watched = () if endpoint.path.endswith("worker.sock") else _KEEPALIVE  # workers refuse so many pings
        return grpc.insecure_channel(str(endpoint), (*_CHANNEL_OPTIONS, *watched))
    if credentials is None:
        raise InvalidArgument(
            f"no client certificate for {endpoint}",
            hint="Set SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY, or use a context that has them; "
            "`swarmnet swarm credentials DIR` on a manager makes the three files.",
        )
    tls = grpc.ssl_channel_credentials(
        read_pem(credentials.root), read_pem(credentials.key), read_pem(credentials.certificate)
    )
    options = (*_CHANNEL_OPTIONS, *_KEEPALIVE, ("grpc.ssl_target_name_override", MANAGER_NAME))
    return grpc.secure_channel(str(endpoint), tls, options)


def _load_grpc() -> None:
    """Imports grpc without its modules for event loops, which few commands run, and for errors: they are a
    good part of what a command costs."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # its core would write warnings of its own to stderr
    with hollow("asyncio"), hollow("grpc.aio"), hollow("traceback"), hollow("pkgutil"), hollow("inspect"):
        import grpc  # noqa: F401


def invoke(
    rpc: Unary[RequestT, ResponseT],
    request: RequestT,
    timeout_s: float,
    endpoint: Endpoint,
    credentials: Credentials | None = None,
) -> ResponseT:
    """Call an rpc of a stub whose channel goes to `endpoint`; every failure is a SwarmnetError."""
    import grpc

    try:
        return rpc(request, timeout=timeout_s)
    except grpc.RpcError as error:
        raise to_error(error, endpoint, credentials) from None


def to_error(error: grpc.RpcError, endpoint: Endpoint, credentials: Credentials | None) -> SwarmnetError:
    """What the other side said, or what became of the connection."""
    import grpc

    from swarmnet.client.failures import manager_error

    call = cast("grpc.Call", error)  # every failed call is both
    if (ours := manager_error(call)) is not None:
        return ours
    code, details = call.code(), call.details() or ""
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return NotAManager(NOT_A_MANAGER if endpoint.path.endswith("worker.sock") else NOT_IN_A_SWARM)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return OutcomeUnknown(
            f"{endpoint} did not answer in time",
            hint="It may still do what it was asked to: look at the result before asking again.",
        )
    if code is grpc.StatusCode.UNAVAILABLE:
        return _broken(endpoint, credentials, details)
    return SwarmnetError(f"{endpoint}: {details or code}")


def _broken(endpoint: Endpoint, credentials: Credentials | None, details: str) -> Unavailable:
    if credentials is None:
        return Unavailable(f"The connection to {endpoint} broke: {details}", hint="Try again.")
    from swarmnet.cli.connection.credentials import complaint

    why = complaint(credentials)
    if not why and "handshake failed" in details.lower():
        why = (
            f"it is no manager of the cluster of {credentials.root}, or the root certificate was rotated "
            f"since ({details})"
        )
    elif not why and "socket closed" in details.lower():
        why = (
            f"it does not accept {credentials.certificate}, if it did not just stop: "
            f"was the root certificate rotated? ({details})"
        )
    return Unavailable(
        f"The connection to the swarmnet manager at {endpoint} failed: {why or details}",
        hint="`swarmnet swarm credentials DIR` on a manager makes new certificate files for "
        "SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY.",
    )


def unreachable(where: str, why: str, daemon: str = "manager") -> NotSent:
    """The error for a daemon that accepts no connections."""
    hint = f"Reason: {why}."
    if why == "permission denied":
        hint += " The socket is open to root only: run the command as root."
    from swarmnet.client.failures import NotSent

    return NotSent(
        f"Cannot connect to the swarmnet {daemon} at {where}. Is swarmnet-{daemon} running?", hint=hint
    )
