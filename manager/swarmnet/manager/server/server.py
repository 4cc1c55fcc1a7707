"""The manager's three gRPC servers: nodes (mTLS), bootstrap (no client certificate) and the unix socket."""

from __future__ import annotations

import os
import resource
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import grpc
import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from swarmnet.api.v1 import ca_pb2, control_pb2, dispatcher_pb2, local_pb2, raft_pb2
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.node.identity import Identity
from swarmnet.manager.server.admission import (
    Admit,
    PeerContext,
    admit_local,
    bootstrap_admission,
    nodes_admission,
    service_of,
)
from swarmnet.manager.server.client_certificates import renewal_due
from swarmnet.manager.server.connection_limits import MAX_CONNECTIONS_PER_ADDRESS
from swarmnet.manager.server.forward import Gateway, Swarm
from swarmnet.manager.server.identity import Caller
from swarmnet.manager.server.interceptor import Interceptor, Note
from swarmnet.manager.server.pipeline import PipelineHandler, Pipelines
from swarmnet.manager.server.rate_limit import RateLimiter
from swarmnet.manager.server.tls import SERVER_OPTIONS, bootstrap_server, nodes_server


def _service(file: object, name: str) -> str:
    return str(file.DESCRIPTOR.services_by_name[name].full_name)  # type: ignore[attr-defined]


CONTROL: Final = _service(control_pb2, "Control")
DISPATCHER: Final = _service(dispatcher_pb2, "Dispatcher")
AUTHORITY: Final = _service(ca_pb2, "CertificateAuthority")
BOOTSTRAP: Final = _service(ca_pb2, "Bootstrap")
LOCAL: Final = _service(local_pb2, "Local")
RAFT: Final = _service(raft_pb2, "Raft")
ROOT_CERTIFICATE: Final = f"/{BOOTSTRAP}/GetRootCertificate"
RAFT_STATUS: Final = f"/{CONTROL}/GetRaftStatus"

AT_NODES: Final = frozenset({CONTROL, DISPATCHER, AUTHORITY, BOOTSTRAP})
"""Bootstrap among them, since a follower forwards a joining node's request there."""
AT_SOCKET: Final = frozenset({CONTROL, AUTHORITY})
STOP_GRACE_S: Final = 0.2
_BOOTSTRAP_OPTIONS: Final = (
    ("grpc.max_receive_message_length", 64 * 1024),
    ("grpc.max_connection_idle_ms", 10_000),
    ("grpc.max_connection_age_ms", 60_000),
)
"""Whoever has no certificate keeps no connection."""
_BOOTSTRAP_CALLS: Final = 256
"""Calls served at once at the bootstrap port; more are refused."""
_DESCRIPTORS: Final = 65_536
"""The limit that packaging/systemd gives a manager: more descriptors are of no use to it."""
_OWN_DESCRIPTORS: Final = 100
"""Descriptors for files, for Raft and for what the manager itself asks; an idle manager has 40 open."""
_NODES_SHARE: Final = 3 / 4
_BOOTSTRAP_SHARE: Final = 1 / 8
"""Both are shares of the other descriptors, for the connections of one port; more connections are closed at
once. The rest is for root's own socket, whatever comes to these ports."""


async def make_nodes_server(
    address: str,
    cluster_id: str,
    credentials: Callable[[], Identity],
    gateway: Callable[[], Swarm],
    *,
    refused: Counter[str],
    pipelines: Pipelines,
    note: Note,
    mark_authenticated: Callable[[str], None] = lambda peer: None,
) -> grpc.aio.Server:
    """The server is bound and not started: Raft's servicer is still to be added. `refused` and `note` are
    those of Interceptor; `mark_authenticated` hears of connections whose callers have shown who they are."""
    admit = _known(nodes_admission(cluster_id), gateway, mark_authenticated)
    interceptor = Interceptor(
        admit, refused, renewal_due(credentials), note, lambda service: gateway().serving(service)
    )
    reflected, bound = (CONTROL, DISPATCHER, AUTHORITY, RAFT), (_at_most(_NODES_SHARE),)
    server = await _server(interceptor, gateway, pipelines, AT_NODES, reflected, bound=bound)
    _bind(address, lambda: server.add_secure_port(address, nodes_server(credentials)))
    return server


def _known(admit: Admit, gateway: Callable[[], Swarm], mark_authenticated: Callable[[str], None]) -> Admit:
    """Calls that are answered here without the leader are for nodes of the swarm only, too."""

    def admit_known(path: str, context: PeerContext) -> Caller:
        caller = admit(path, context)
        service = service_of(path)
        if path == RAFT_STATUS or service not in AT_NODES:
            gateway().check_known(caller, service)
        mark_authenticated(context.peer())
        return caller

    return admit_known


async def make_bootstrap_server(
    address: str,
    credentials: Callable[[], Identity],
    gateway: Callable[[], Swarm],
    refused: Counter[str],
    *,
    note: Note,
) -> grpc.aio.Server:
    """The server is bound and not started. `refused` and `note` are those of Interceptor."""
    admit = bootstrap_admission(RateLimiter())
    handlers = (Gateway(gateway, frozenset({BOOTSTRAP}), frozenset({ROOT_CERTIFICATE})),)
    server = grpc.aio.server(
        handlers=handlers,
        interceptors=(Interceptor(admit, refused, note=note),),
        options=_options(*_BOOTSTRAP_OPTIONS, _at_most(_BOOTSTRAP_SHARE)),
        maximum_concurrent_rpcs=_BOOTSTRAP_CALLS,
    )
    _bind(address, lambda: server.add_secure_port(address, bootstrap_server(credentials)))
    return server


async def make_socket_server(
    path: Path, gateway: Callable[[], Swarm], pipelines: Pipelines
) -> grpc.aio.Server:
    """The server is bound, readable by root only, and not started: the Local servicer is still to be
    added."""
    server = await _server(
        Interceptor(admit_local), gateway, pipelines, AT_SOCKET, (CONTROL, AUTHORITY, LOCAL)
    )
    before = os.umask(0o177)
    try:
        _bind(str(path), lambda: server.add_insecure_port(f"unix:{path}"))
    finally:
        os.umask(before)
    return server


async def _server(
    interceptor: Interceptor,
    swarm: Callable[[], Swarm],
    pipelines: Pipelines,
    forwarded: frozenset[str],
    reflected: Sequence[str],
    *,
    bound: Sequence[tuple[str, int]] = (),
) -> grpc.aio.Server:
    gateway = Gateway(swarm, forwarded, frozenset({RAFT_STATUS}))
    server = grpc.aio.server(
        handlers=(PipelineHandler(interceptor, gateway, pipelines), gateway),
        interceptors=(interceptor,),
        options=_options(*bound),
    )
    state = health.aio.HealthServicer()
    for name in ("", *reflected):
        await state.set(name, health_pb2.HealthCheckResponse.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(state, server)
    reflection.enable_server_reflection((*reflected, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
    return server


def _options(*extra: tuple[str, int]) -> Sequence[tuple[str, int]]:
    """The options of all servers and of this one, whose own values count. gRPC takes the first value of an
    option, so each has one."""
    return [*dict((*SERVER_OPTIONS, *extra)).items()]


def _at_most(share: float) -> tuple[str, int]:
    """gRPC's bound on the connections of a server's port, those without a handshake among them."""
    return "grpc.max_allowed_incoming_connections", _part(share)


def max_connections_per_address() -> int:
    """Connections at a port whose other end has not shown who it is: no address alone can fill one."""
    return min(MAX_CONNECTIONS_PER_ADDRESS, _part(_BOOTSTRAP_SHARE / 2))


def _part(share: float) -> int:
    """This share of the descriptors that are for connections."""
    return max(1, int((_descriptors() - _OWN_DESCRIPTORS) * share))


def _descriptors() -> int:
    """How many files this process may have open: more than the few that shells and containers begin with, if
    its hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError):
        return soft
    return wanted


async def close(server: grpc.aio.Server, grace_s: float) -> None:
    """Stop a server, started or not: gRPC gives back the port only of one that was started."""
    await server.start()
    await server.stop(grace_s)


def _bind(address: str, bind: Callable[[], int]) -> None:
    try:
        bind()
    except RuntimeError as error:
        raise FailedPrecondition(
            f"cannot listen at {address}",
            hint="Another process may use it, or it is not an address of this host.",
        ) from error
