"""TLS of the manager's ports: server credentials from its identity."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, cast

import grpc
import grpc.aio

from swarmnet.core.limits import MAX_MESSAGE_BYTES
from swarmnet.host.node.identity import Identity

SERVER_OPTIONS: Final = (
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.so_reuseport", 0),
    ("grpc.server_handshake_timeout_ms", 10_000),  # a crowd that comes to a new leader has to queue
)


def nodes_server(current: Callable[[], Identity]) -> grpc.ServerCredentials:
    """mTLS with what `current` gives for each new connection, so that a renewal needs no restart."""
    return _server(current, client_certificates=True)


def bootstrap_server(current: Callable[[], Identity]) -> grpc.ServerCredentials:
    """The credentials of the bootstrap port, which asks for no client certificate."""
    return _server(current, client_certificates=False)


def _server(current: Callable[[], Identity], *, client_certificates: bool) -> grpc.ServerCredentials:
    """gRPC asks for a configuration at each handshake; None says that the last one still holds.

    A new one is given only after a renewal: gRPC exchanges them without a lock, and other handshakes at that
    moment would use what it has freed already.
    """
    given = current()

    def configuration(identity: Identity) -> grpc.ServerCertificateConfiguration:
        pair = (identity.key.reveal(), identity.certificate_pem)
        return grpc.ssl_server_certificate_configuration(
            [pair], identity.root_pem if client_certificates else None
        )

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal given
        mine = current()
        if mine is given:
            return None
        given = mine
        return configuration(mine)

    fetch = cast("Callable[[], grpc.ServerCertificateConfiguration]", renewed)  # the stubs know no None
    return grpc.dynamic_ssl_server_credentials(configuration(given), fetch, client_certificates)
