"""gRPC server options and TLS credentials for the manager's listeners."""

from collections.abc import Callable
from typing import Final, cast

import grpc
import grpc.aio

from swarmnet.core.limits import MAX_MESSAGE_BYTES
from swarmnet.host.node.identity import Identity

SERVER_OPTIONS: Final = (
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),  # gRPC applies this one to keepalive pings
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.so_reuseport", 0),
    # handshakes queue when all workers reconnect to a new leader
    ("grpc.server_handshake_timeout_ms", 10_000),
)


def nodes_server(current: Callable[[], Identity]) -> grpc.ServerCredentials:
    """Return mTLS server credentials that call `current` for each connection, so a renewal
    needs no restart."""
    return _server(current, client_certificates=True)


def bootstrap_server(current: Callable[[], Identity]) -> grpc.ServerCredentials:
    """Return TLS credentials for the bootstrap port, which requests no client certificate."""
    return _server(current, client_certificates=False)


def _server(current: Callable[[], Identity], *, client_certificates: bool) -> grpc.ServerCredentials:
    """Return dynamic server credentials. gRPC polls them at each handshake; None means unchanged.

    A new configuration is returned only after a renewal, because gRPC swaps it without a lock, and concurrent
    handshakes could use freed memory.
    """
    served = current()

    def configuration(identity: Identity) -> grpc.ServerCertificateConfiguration:
        pair = (identity.key.reveal(), identity.certificate_pem)
        return grpc.ssl_server_certificate_configuration(
            [pair], identity.root_pem if client_certificates else None
        )

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal served
        latest = current()
        if latest is served:
            return None
        served = latest
        return configuration(latest)

    fetch = cast("Callable[[], grpc.ServerCertificateConfiguration]", renewed)  # the stubs do not allow None
    return grpc.dynamic_ssl_server_credentials(configuration(served), fetch, client_certificates)
