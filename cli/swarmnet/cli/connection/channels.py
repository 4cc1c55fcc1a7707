"""What the CLI adds to the client's channels and errors: its credential files, and Docker's messages.

grpc is imported with the first channel, so that `--help` and usage errors do not pay for it.
"""

import errno
import os
from typing import TYPE_CHECKING, Final, Protocol, TypeVar, cast

from swarmnet.cli.connection.endpoint import Credentials, Endpoint, read_pem
from swarmnet.client import nearest
from swarmnet.client.channels import blocking_channel, is_worker
from swarmnet.client.failures import NotSent, RpcFailure, call_error
from swarmnet.core.errors import (
    InvalidArgument,
    NotAManager,
    SwarmnetError,
)

if TYPE_CHECKING:
    import grpc

    from swarmnet.client.identity import Identity

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")
_Request_contra = TypeVar("_Request_contra", contravariant=True)
_Response_co = TypeVar("_Response_co", covariant=True)

NOT_A_MANAGER: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager. "
    "If this host is in no swarm yet, run `swarmnet swarm join` first. "
    "If it should be a manager, check that swarmnet-manager is running."
)
NOT_IN_A_SWARM: Final = (
    "This node is not a swarm manager. Use `swarmnet swarm init` or `swarmnet swarm join` to connect "
    "this node to a swarm and try again."
)
_CONNECT_TIMEOUT_S: Final = 3.0
_STALL_S: Final = 10
"""Longer than the client's, because `exec` and uploads cannot resume at another manager."""


class Unary(Protocol[_Request_contra, _Response_co]):
    """A unary method of a gRPC stub."""

    def __call__(self, request: _Request_contra, /, timeout: float | None = None) -> _Response_co: ...


def connect_error(endpoint: Endpoint) -> OSError | None:
    return nearest.connect_error(str(endpoint))


def open_channel(endpoint: Endpoint, credentials: Credentials | None) -> grpc.Channel:
    """Open a gRPC channel. Raise InvalidArgument if a TCP endpoint lacks readable credentials."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # keep grpc's C core from logging to stderr
    return blocking_channel(
        str(endpoint), _identity(endpoint, credentials), connect_s=_CONNECT_TIMEOUT_S, stall_s=_STALL_S
    )


def _identity(endpoint: Endpoint, credentials: Credentials | None) -> Identity | None:
    if endpoint.path:
        return None
    if credentials is None:
        raise InvalidArgument(
            f"no client certificate for {endpoint}",
            hint="Set SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY, or use a context with credentials. "
            "To create the files, run `swarmnet swarm credentials create DIR` on a manager.",
        )
    from swarmnet.client.identity import Identity
    from swarmnet.core.secret import SecretBytes

    root, certificate, key = map(read_pem, credentials)
    return Identity(root, certificate, SecretBytes(key), credentials)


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
    failure, address = cast("RpcFailure", error), str(endpoint)
    code = failure.code()
    identity = _identity(endpoint, credentials) if code.name == "UNAVAILABLE" else None
    if (known := call_error(failure, address, identity)) is not None:
        return known
    if code.name == "UNIMPLEMENTED":
        return NotAManager(NOT_A_MANAGER if is_worker(address) else NOT_IN_A_SWARM)
    return SwarmnetError(f"{address}: {failure.details() or code}")


def unreachable(where: str, cause: OSError, daemon: str = "manager") -> NotSent:
    """Return the error for a daemon that does not accept connections."""
    hint = f"Reason: {nearest.describe(cause)}."
    if cause.errno == errno.EACCES:
        hint += " Only root can access the socket: run the command as root."
    return NotSent(
        f"Cannot connect to the swarmnet {daemon} at {where}. Is swarmnet-{daemon} running?", hint=hint
    )
