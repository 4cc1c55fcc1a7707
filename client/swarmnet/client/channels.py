"""gRPC channels to daemons, with their keepalives. gRPC is imported with the first channel."""

from typing import TYPE_CHECKING, Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.grpc_channels import DIRECT, MANAGER_NAME
from swarmnet.core.limits import MAX_ANSWER_BYTES

if TYPE_CHECKING:
    import grpc
    import grpc.aio

    from swarmnet.client.identity import Identity

_OPTIONS: Final = (
    DIRECT,
    ("grpc.max_receive_message_length", MAX_ANSWER_BYTES),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.ssl_target_name_override", MANAGER_NAME),
)
_PING_TIMEOUTS: Final = {"grpc.keepalive_timeout_ms": 3_000, "grpc.http2.ping_timeout_ms": 5_000}
_KEEPALIVE: Final = (
    ("grpc.keepalive_time_ms", 5_000),
    *_PING_TIMEOUTS.items(),
    ("grpc.http2.max_pings_without_data", 0),  # no limit: a watch may be idle for a long time
)
"""Without these, streams would hang forever if a manager froze or its host died."""


def is_worker(address: str) -> bool:
    """Report whether the address is a worker's Unix socket."""
    return address.startswith("unix:") and address.endswith("worker.sock")


def blocking_channel(
    address: str, identity: Identity | None, *, connect_s: float | None = None, stall_s: int | None = None
) -> grpc.Channel:
    """Return a blocking channel to a daemon. Raise InvalidArgument if a TCP address has no identity.

    With `connect_s`, a call fails if the handshake takes longer. `stall_s` is the time for which a ping
    may go unanswered.
    """
    import grpc

    options = _options(address)
    if stall_s is not None:
        options = [(name, 1000 * stall_s if name in _PING_TIMEOUTS else value) for name, value in options]
    if connect_s is not None:
        options.append(("grpc.min_reconnect_backoff_ms", int(1000 * connect_s)))  # gRPC's connect timeout
    if (credentials := _credentials(address, identity)) is None:
        return grpc.insecure_channel(address, options)
    return grpc.secure_channel(address, credentials, options)


def asyncio_channel(address: str, identity: Identity | None) -> grpc.aio.Channel:
    """Return an asyncio channel to a daemon. Raise InvalidArgument like `blocking_channel`."""
    import grpc.aio

    if (credentials := _credentials(address, identity)) is None:
        return grpc.aio.insecure_channel(address, _options(address))
    return grpc.aio.secure_channel(address, credentials, _options(address))


def _options(address: str) -> list[tuple[str, int | str]]:
    return [*_OPTIONS] if is_worker(address) else [*_OPTIONS, *_KEEPALIVE]  # workers reject frequent pings


def _credentials(address: str, identity: Identity | None) -> grpc.ChannelCredentials | None:
    """Return TLS credentials, or None for a Unix socket. Raise InvalidArgument if `identity` is missing."""
    import grpc

    if address.startswith("unix:"):
        return None
    if identity is None:
        raise InvalidArgument(
            f"no client certificate for {address}",
            hint="Run `swarmnet swarm credentials create DIR` on a manager to create one.",
        )
    return grpc.ssl_channel_credentials(
        identity.root_pem, identity.key_pem.reveal(), identity.certificate_pem
    )
