"""gRPC channels from a node to managers, and the translation of their errors."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Final, TypeVar

import grpc
import grpc.aio

from swarmnet.core.compat import wording
from swarmnet.core.errors import Cause, SwarmnetError, Unavailable
from swarmnet.core.grpc_channels import DIRECT, MANAGER_NAME
from swarmnet.core.limits import MAX_ANSWER_BYTES
from swarmnet.core.status import error_in
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.host.node.identity import Identity

T = TypeVar("T")
CHANNEL_OPTIONS: Final = (
    DIRECT,
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),  # gRPC applies this one to keepalive pings
    ("grpc.http2.max_pings_without_data", 0),  # no limit: a stream may be idle for a long time
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 3_000),  # the connect timeout, including the handshake
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
)
"""These options detect a dead host within 8 s and its return within 1 s. A hung manager is detected within 10
s, before the other managers mark its workers as down. A local subchannel pool keeps a new channel from
inheriting the backoff of a failed one.
"""


def node_channel(identity: Identity, address: str, name: str = MANAGER_NAME) -> grpc.aio.Channel:
    """Open a mutual TLS channel to a manager, whose certificate must match `name` (default: any manager)."""
    credentials = grpc.ssl_channel_credentials(
        identity.root_pem, identity.key.reveal(), identity.certificate_pem
    )
    options = (*_options(name), ("grpc.max_receive_message_length", MAX_ANSWER_BYTES))
    return grpc.aio.secure_channel(address, credentials, options)


def bootstrap_channel(root_pem: bytes, address: str) -> grpc.aio.Channel:
    """Open a TLS channel to a manager's bootstrap port, with `root_pem` as the only trust anchor."""
    return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(root_pem), _options(MANAGER_NAME))


def _options(name: str) -> tuple[tuple[str, str | int], ...]:
    return (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", name))


async def await_response(call: Awaitable[T], address: str) -> T:
    """Return the response of a gRPC call. Raise the manager's error, or Unavailable if there is none."""
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise translate_rpc_error(error, address) from None


async def ask_any(
    addresses: Iterable[str],
    connect: Callable[[str], grpc.aio.Channel],
    ask: Callable[[grpc.aio.Channel], Awaitable[T]],
) -> T:
    """Call `ask` on a new channel to the first available manager and return the result."""
    failure: SwarmnetError = Unavailable("no manager is known")
    async with aclosing(probe_addresses(addresses)) as probes:
        async for address, port in probes:
            if port is not Port.WORTH_TRYING:
                failure = unreachable(address, port)
                continue
            try:
                async with connect(address) as channel:
                    return await await_response(ask(channel), address)
            except Unavailable as error:
                failure = error
    raise failure


def translate_rpc_error(error: grpc.aio.AioRpcError, address: str) -> SwarmnetError:
    if (reported := error_in(error.trailing_metadata())) is not None:
        return reported
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return Unavailable(
            f"the manager at {address} {wording.OLDER_MANAGER}",
            hint="Upgrade all managers.",
        ).with_details(cause=Cause.OLDER_MANAGER)
    return unreachable(address, f"{error.code().name.lower()}: {error.details()}")


def unreachable(address: str, reason: str) -> Unavailable:
    return Unavailable(
        f"cannot reach a manager at {address}: {reason}",
        hint="Check the address, that swarmnet-manager runs there, and that no firewall blocks the port.",
    )
