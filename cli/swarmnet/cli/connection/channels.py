"""gRPC channels to daemons, and translation of their errors.

grpc is imported with the first channel, so that `--help` and usage errors do not pay for it.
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
"""Keepalive settings. Without them, streams would hang forever if a manager froze or its host died."""


class Unary(Protocol[_Request_contra, _Response_co]):
    """A unary method of a gRPC stub."""

    def __call__(self, request: _Request_contra, /, timeout: float | None = None) -> _Response_co: ...


def connect_error(endpoint: Endpoint) -> str:
    """Try to connect to the endpoint. Return the error text, or an empty string on success."""
    if endpoint.path and not hasattr(socket, "AF_UNIX"):
        return "this system has no Unix sockets; name a manager with -H HOST:2377"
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
    """Open a gRPC channel. Raise InvalidArgument if a TCP endpoint lacks readable credentials."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # keep grpc's C core from logging to stderr
    import grpc

    if endpoint.path:
        keepalive = (
            () if endpoint.path.endswith("worker.sock") else _KEEPALIVE
        )  # workers reject frequent pings
        return grpc.insecure_channel(str(endpoint), (*_CHANNEL_OPTIONS, *keepalive))
    if credentials is None:
        raise InvalidArgument(
            f"no client certificate for {endpoint}",
            hint="Set SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY, or use a context with credentials. "
            "To create the files, run `swarmnet swarm credentials create DIR` on a manager.",
        )
    tls = grpc.ssl_channel_credentials(
        read_pem(credentials.root), read_pem(credentials.key), read_pem(credentials.certificate)
    )
    options = (*_CHANNEL_OPTIONS, *_KEEPALIVE, ("grpc.ssl_target_name_override", MANAGER_NAME))
    return grpc.secure_channel(str(endpoint), tls, options)


def invoke(
    rpc: Unary[RequestT, ResponseT],
    request: RequestT,
    timeout_s: float,
    endpoint: Endpoint,
    credentials: Credentials | None = None,
) -> ResponseT:
    """Call a unary rpc on a channel to `endpoint`, and convert any failure to a SwarmnetError."""
    import grpc

    try:
        return rpc(request, timeout=timeout_s)
    except grpc.RpcError as error:
        raise to_error(error, endpoint, credentials) from None


def to_error(error: grpc.RpcError, endpoint: Endpoint, credentials: Credentials | None) -> SwarmnetError:
    """Convert a gRPC error to the daemon's own error, or to one that describes the connection failure."""
    import grpc

    from swarmnet.client.failures import manager_error

    call = cast("grpc.Call", error)  # a failed call is both an RpcError and a Call
    if (daemon_error := manager_error(call)) is not None:
        return daemon_error
    code, details = call.code(), call.details() or ""
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return NotAManager(NOT_A_MANAGER if endpoint.path.endswith("worker.sock") else NOT_IN_A_SWARM)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return OutcomeUnknown(
            f"{endpoint} did not answer in time",
            hint="The request may still take effect. Check the result before retrying.",
        )
    if code is grpc.StatusCode.UNAVAILABLE:
        return _connection_error(endpoint, credentials, details)
    return SwarmnetError(f"{endpoint}: {details or code}")


def _connection_error(endpoint: Endpoint, credentials: Credentials | None, details: str) -> Unavailable:
    if credentials is None:
        return Unavailable(f"The connection to {endpoint} was lost: {details}", hint="Try again.")
    from swarmnet.client.identity import Identity
    from swarmnet.client.lockout import diagnose, own_flaw

    identity = Identity.in_files(*credentials)
    why = own_flaw(identity)
    is_refused = "handshake failed" in details.lower() or "socket closed" in details.lower()
    if not why and is_refused and (cause := diagnose(identity, str(endpoint))):
        why = f"this client is locked out: {cause}"
    elif not why and "socket closed" in details.lower():
        why = (
            f"the manager rejected {credentials.certificate}, or has just stopped; "
            f"the root certificate may have been rotated ({details})"
        )
    return Unavailable(
        f"The connection to the swarmnet manager at {endpoint} failed: {why or details}",
        hint="Run `swarmnet swarm credentials create DIR` on a manager to create new files for "
        "SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY.",
    )


def unreachable(where: str, why: str, daemon: str = "manager") -> NotSent:
    """Return the error for a daemon that does not accept connections."""
    hint = f"Reason: {why}."
    if why == "permission denied":
        hint += " Only root can access the socket: run the command as root."
    from swarmnet.client.failures import NotSent

    return NotSent(
        f"Cannot connect to the swarmnet {daemon} at {where}. Is swarmnet-{daemon} running?", hint=hint
    )
