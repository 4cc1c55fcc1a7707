"""Admission on the manager's listeners, over real TLS and a real unix socket."""

import asyncio
import ssl
import stat
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from cryptography import x509
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager.canaries import plant_canaries
from tests.unit.manager.server.test_access import READS
from tests.unit.manager.wired_swarm import METHODS, PIPELINED, pipeline, request_for, responses
from tests.unit.manager_listeners import (
    AS_CLIENT,
    AS_MANAGER,
    AS_WORKER,
    CLIENT,
    CLUSTER,
    MANAGER,
    ROOT,
    WORKER,
    Listeners,
    MadeUpSwarm,
    certificate,
    open_listeners,
    said,
)

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.core.errors import (
    InUse,
    InvalidArgument,
    PermissionDenied,
    ResourceExhausted,
    SwarmnetError,
    Unauthenticated,
)
from swarmnet.core.status import RENEW
from swarmnet.host.node.channel import bootstrap_channel, node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.server.admission import (
    FORWARDED_NODE,
    FORWARDED_ROLE,
    RPCS,
    bootstrap_admission,
    nodes_admission,
    roles_of,
)
from swarmnet.manager.server.rate_limit import BURST, RATE_PER_S, RateLimiter
from swarmnet.manager.server.server import close, make_bootstrap_server

GET = control_pb2.GetClusterRequest()


@pytest.fixture
def swarm() -> MadeUpSwarm:
    return MadeUpSwarm()


@pytest.fixture
async def listeners(swarm: MadeUpSwarm, tmp_path: Path) -> AsyncIterator[Listeners]:
    async with open_listeners(swarm, tmp_path) as listeners:
        yield listeners


async def refused(channel: grpc.aio.Channel, metadata: tuple[tuple[str, str], ...] = ()) -> SwarmnetError:
    """Call GetCluster and return its error."""
    async with channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await control_pb2_grpc.ControlStub(channel).GetCluster(GET, metadata=metadata, timeout=TIMEOUT_S)
    error = said(caught.value)
    assert error is not None, caught.value
    assert caught.value.code().name == error.status
    return error


@pytest.mark.parametrize("name", ["web.1, ", "größe%, "])
async def test_very_long_error_is_shortened_to_fit(
    listeners: Listeners, swarm: MadeUpSwarm, name: str
) -> None:
    swarm.answers.failures.append(InUse(f"in use by {name * 5000}and the last", hint="Remove them."))
    error = await refused(node_channel(AS_CLIENT, listeners.nodes))
    assert (type(error), error.hint) == (InUse, "Remove them.")
    assert error.message.startswith(f"in use by {name}")
    assert error.message.endswith("and the last")


def test_no_rpc_is_open_by_omission() -> None:
    silent = [path for path in RPCS if not roles_of(path).ListFields()]
    assert silent == []
    assert not roles_of("/swarmnet.api.v1.Control/NoSuchThing").ListFields()


SHOW_SECRETS = {"GetUnlockKey", "GetJoinTokens"}
FOR_READERS = {"Pipeline", "IssueClientCertificate"}
"""Pipelined calls are checked individually, and a reader may renew its own certificate."""


def test_readers_may_call_only_rpcs_without_side_effects_or_secrets() -> None:
    for rpc in RPCS.values():
        for_operators = rpc.roles.client and rpc.reads and rpc.name not in SHOW_SECRETS
        assert rpc.roles.reader is (for_operators or rpc.name in FOR_READERS), rpc.path


@pytest.fixture(scope="module")
async def canaries(wired):
    return await plant_canaries(wired)


async def reads_that_show_secrets(channel, canaries):
    """Make every call that a reader may make, also in a pipeline. Errors are searched too."""
    showing = set()
    async with channel, pipeline(channel) as pipe:
        for rpc in READS:
            name, fields = METHODS[rpc].name, METHODS[rpc].input_type.fields_by_name
            request = request_for(
                rpc, **canaries.requests.get(name, {"ref": "shop"} if "ref" in fields else {})
            )
            try:
                shown = await responses(channel, rpc, request, is_last=canaries.is_last)
                if rpc in PIPELINED:
                    shown.append(await pipe.call(name, request))
            except SwarmnetError as error:
                if name not in UNANSWERED:
                    raise
                shown = [str(error).encode()]
            if any(secret in each for each in shown for secret in canaries.secrets):
                showing.add(name)
    return showing


UNANSWERED = {"GetVolume", "CheckPolicy", "ListFlows", "ListServiceFlows"}
"""The reads that fail in the canaries' swarm, which has no worker or policy."""


@pytest.mark.slow
@pytest.mark.parametrize("at", ["leader", "follower"])
@pytest.mark.parametrize("kind", ["operator", "reader", "ci"])
async def test_no_response_to_a_reader_has_a_secret(wired, canaries, kind, at):
    to_operators = {"GetConfig", "GetService", "ListServices", "GetTask", "ListTasks", "Watch"}
    showing = await reads_that_show_secrets(wired.connect(await wired.caller(kind), at), canaries)
    assert showing == (to_operators if kind == "operator" else set())


async def test_the_certificate_is_the_identity(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    for identity in (AS_CLIENT, AS_MANAGER):
        async with node_channel(identity, listeners.nodes) as channel:
            await control_pb2_grpc.ControlStub(channel).GetCluster(GET)
    assert swarm.answers.callers == [Caller(CLIENT, CallerRole.CLIENT), Caller(MANAGER, CallerRole.MANAGER)]


async def test_a_worker_may_not_call_the_control_api(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    error = await refused(node_channel(AS_WORKER, listeners.nodes))
    assert isinstance(error, PermissionDenied)
    assert "swarmnet-worker may not call /swarmnet.api.v1.Control/GetCluster" in error.message
    assert "swarmnet-client" in error.hint
    assert swarm.answers.callers == []


async def test_root_on_this_host_is_an_operator(
    listeners: Listeners, swarm: MadeUpSwarm, tmp_path: Path
) -> None:
    assert stat.S_IMODE((tmp_path / "manager.sock").stat().st_mode) == 0o600
    async with grpc.aio.insecure_channel(listeners.socket) as channel:
        await control_pb2_grpc.ControlStub(channel).GetCluster(GET)
        info = await local_pb2_grpc.LocalStub(channel).GetInfo(local_pb2.GetInfoRequest())
    assert info.state == "swarmnet-client"
    assert [each.role for each in swarm.answers.callers] == [CallerRole.CLIENT]


OTHER_ROOT = Authority.create(CLUSTER, datetime.now(UTC))
BAD_CERTIFICATES = {
    "of another cluster's root": certificate(CallerRole.CLIENT, CLIENT, root=OTHER_ROOT),
    "expired": certificate(CallerRole.CLIENT, CLIENT, age=timedelta(days=91)),
}


@pytest.mark.parametrize("kind", BAD_CERTIFICATES)
async def test_tls_itself_refuses_a_certificate(kind: str, listeners: Listeners, swarm: MadeUpSwarm) -> None:
    bad = BAD_CERTIFICATES[kind]
    identity = Identity(bad.certificate_pem, bad.key, ROOT.root_pem)
    async with node_channel(identity, listeners.nodes) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await control_pb2_grpc.ControlStub(channel).GetCluster(GET, timeout=TIMEOUT_S)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert swarm.answers.callers == []


async def test_without_a_certificate_there_is_no_call(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    async with bootstrap_channel(ROOT.root_pem, listeners.nodes) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await control_pb2_grpc.ControlStub(channel).GetCluster(GET, timeout=TIMEOUT_S)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert swarm.answers.callers == []


async def test_a_certificate_that_names_another_cluster_is_refused(listeners: Listeners) -> None:
    stray = certificate(CallerRole.CLIENT, CLIENT, cluster_id="x" * 25)
    error = await refused(node_channel(stray, listeners.nodes))
    assert isinstance(error, Unauthenticated)


@pytest.mark.parametrize("version", [[b"TLSv1.2"], []])
def test_tls_below_1_3_is_refused(version: list[bytes]) -> None:
    class OldPeer:
        def auth_context(self) -> dict[str, list[bytes]]:
            subject = f"CN={CLIENT},OU=swarmnet-client,O={CLUSTER}".encode()
            return {"x509_subject": [subject], "ssl_tls_version": version}

        def peer(self) -> str:
            return "ipv4:192.0.2.1:50000"

        def invocation_metadata(self) -> None:
            return None

    for admit, path in (
        (nodes_admission(CLUSTER), "/swarmnet.api.v1.Control/GetCluster"),
        (bootstrap_admission(RateLimiter()), "/swarmnet.api.v1.Bootstrap/GetRootCertificate"),
    ):
        with pytest.raises(Unauthenticated, match=r"not TLS 1\.3"):
            admit(path, OldPeer())


async def test_manager_may_forward_for_another_caller(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    metadata = ((FORWARDED_NODE, CLIENT), (FORWARDED_ROLE, "swarmnet-client"))
    async with node_channel(AS_MANAGER, listeners.nodes) as channel:
        await control_pb2_grpc.ControlStub(channel).GetCluster(GET, metadata=metadata)
    assert swarm.answers.callers == [Caller(CLIENT, CallerRole.CLIENT, via=MANAGER)]


@pytest.mark.parametrize("identity", [AS_CLIENT, AS_WORKER])
async def test_only_managers_may_forward(identity: Identity, listeners: Listeners) -> None:
    metadata = ((FORWARDED_NODE, CLIENT), (FORWARDED_ROLE, "swarmnet-client"))
    error = await refused(node_channel(identity, listeners.nodes), metadata)
    assert isinstance(error, PermissionDenied)
    assert "only managers forward" in error.message


async def test_a_forwarded_worker_stays_a_worker(listeners: Listeners) -> None:
    metadata = ((FORWARDED_NODE, WORKER), (FORWARDED_ROLE, "swarmnet-worker"))
    assert isinstance(await refused(node_channel(AS_MANAGER, listeners.nodes), metadata), PermissionDenied)


async def test_a_renewed_certificate_is_presented_without_a_restart(tmp_path: Path) -> None:
    held = [AS_MANAGER]
    async with open_listeners(MadeUpSwarm(), tmp_path, lambda: held[-1]) as listeners:
        for _ in range(2):
            for address in (listeners.nodes, listeners.bootstrap):
                assert await presented(address) == x509.load_pem_x509_certificate(held[-1].certificate_pem)
            held.append(certificate(CallerRole.MANAGER, MANAGER))


async def presented(address: str) -> x509.Certificate:
    host, port = address.split(":")
    pem = await asyncio.to_thread(ssl.get_server_certificate, (host, int(port)))
    return x509.load_pem_x509_certificate(pem.encode())


async def test_bootstrap_port_serves_only_the_bootstrap_service(listeners: Listeners) -> None:
    async with bootstrap_channel(ROOT.root_pem, listeners.bootstrap) as channel:
        stub = ca_pb2_grpc.BootstrapStub(channel)
        answer = await stub.GetRootCertificate(ca_pb2.GetRootCertificateRequest())
        assert answer.root_certificate_pem.encode() == ROOT.root_pem
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await control_pb2_grpc.ControlStub(channel).GetCluster(GET, timeout=TIMEOUT_S)
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_bootstrap_port_refuses_large_messages(listeners: Listeners) -> None:
    request = ca_pb2.IssueCertificateRequest(token="x" * 70_000)
    async with bootstrap_channel(ROOT.root_pem, listeners.bootstrap) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await ca_pb2_grpc.BootstrapStub(channel).IssueCertificate(request, timeout=TIMEOUT_S)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_bootstrap_at_the_nodes_port_is_for_managers(listeners: Listeners) -> None:
    async with node_channel(AS_WORKER, listeners.nodes) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await ca_pb2_grpc.BootstrapStub(channel).IssueCertificate(ca_pb2.IssueCertificateRequest())
    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_errors_carry_reason_and_hint(listeners: Listeners) -> None:
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await control_pb2_grpc.ControlStub(channel).GetNetwork(control_pb2.GetRequest(ref="n1"))
    error = said(caught.value)
    assert error is not None
    assert (caught.value.code(), error.reason) == (grpc.StatusCode.NOT_FOUND, "NOT_FOUND")
    assert (error.message, error.hint) == ("network n1 not found", "Look at the list.")


async def test_internal_error_reveals_no_details(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    swarm.answers.failures.append(RuntimeError("the secret is 42"))
    error = await refused(node_channel(AS_CLIENT, listeners.nodes))
    assert error.reason == "INTERNAL"
    assert "42" not in str(error)


async def test_malformed_request_is_refused_and_counted(listeners: Listeners, swarm: MadeUpSwarm) -> None:
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        call: Any = channel.unary_unary("/swarmnet.api.v1.Control/GetNetwork")
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(b"\xff\xff\xff")
    assert isinstance(said(caught.value), InvalidArgument)
    assert swarm.refused == {"INVALID_ARGUMENT": 1}


async def test_junk_on_the_open_ports_does_not_affect_service(
    listeners: Listeners, swarm: MadeUpSwarm
) -> None:
    for address in (listeners.nodes, listeners.bootstrap):
        host, port = address.split(":")
        for junk in (
            b"\x00" * 4096,
            b"GET / HTTP/1.1\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            b"\x16\x03\x01\xff\xff",
        ):
            _, writer = await asyncio.open_connection(host, int(port))
            writer.write(junk)
            await writer.drain()
            writer.transport.abort()
    async with node_channel(AS_CLIENT, listeners.nodes) as channel:
        await control_pb2_grpc.ControlStub(channel).GetCluster(GET, timeout=TIMEOUT_S)
    assert len(swarm.answers.callers) == 1


async def test_health_answers_at_the_socket_and_to_any_certificate(listeners: Listeners) -> None:
    request = health_pb2.HealthCheckRequest()
    for channel in (grpc.aio.insecure_channel(listeners.socket), node_channel(AS_WORKER, listeners.nodes)):
        async with channel:
            stub: Any = health_pb2_grpc.HealthStub(channel)
            answer = await stub.Check(request)
        assert answer.status == health_pb2.HealthCheckResponse.SERVING


def reflection_stub(channel: Any) -> Any:
    """Return a reflection stub as Any, because its type hints do not cover asyncio."""
    return reflection_pb2_grpc.ServerReflectionStub(channel)


async def test_reflection_lists_the_services_to_operators(listeners: Listeners) -> None:
    request = reflection_pb2.ServerReflectionRequest(list_services="")
    async with grpc.aio.insecure_channel(listeners.socket) as channel:
        stub = reflection_stub(channel)
        (answer,) = [each async for each in stub.ServerReflectionInfo(iter([request]))]
    names = {each.name for each in answer.list_services_response.service}
    assert {"swarmnet.api.v1.Control", "swarmnet.api.v1.Local", "grpc.health.v1.Health"} <= names
    async with node_channel(AS_WORKER, listeners.nodes) as channel:
        stub = reflection_stub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            [each async for each in stub.ServerReflectionInfo(iter([request]))]
    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_one_address_cannot_keep_the_bootstrap_port_busy() -> None:
    now = [0.0]
    limit = RateLimiter(lambda: now[0])
    for _ in range(int(BURST)):
        limit("192.0.2.1")
    with pytest.raises(ResourceExhausted, match=r"192\.0\.2\.1"):
        limit("192.0.2.1")
    limit("192.0.2.2")
    now[0] += 1 / RATE_PER_S
    limit("192.0.2.1")


@pytest.mark.parametrize("path", ["health", "reflection", "raft status"])
async def test_removed_node_is_refused_by_locally_served_rpcs(
    path: str, listeners: Listeners, swarm: MadeUpSwarm
) -> None:
    """Calls that need no leader are checked against the local state."""
    swarm.unknown.add(MANAGER)
    async with node_channel(AS_MANAGER, listeners.nodes) as channel:
        health: Any = health_pb2_grpc.HealthStub(channel)
        calls: dict[str, Any] = {
            "health": lambda: health.Check(health_pb2.HealthCheckRequest()),
            "reflection": lambda: _listed(channel),
            "raft status": lambda: control_pb2_grpc.ControlStub(channel).GetRaftStatus(
                control_pb2.GetRaftStatusRequest()
            ),
        }
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await calls[path]()
    assert isinstance(said(caught.value), Unauthenticated)


async def _listed(channel: Any) -> None:
    stub: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
    asked = reflection_pb2.ServerReflectionRequest(list_services="")
    async for _ in stub.ServerReflectionInfo(iter([asked])):
        pass


@pytest.mark.parametrize(
    ("identity", "renews"),
    [
        (AS_CLIENT, False),
        (certificate(CallerRole.CLIENT, CLIENT, age=timedelta(days=44)), False),
        (certificate(CallerRole.CLIENT, CLIENT, age=timedelta(days=46)), True),
        (certificate(CallerRole.MANAGER, MANAGER, age=timedelta(days=46)), False),
    ],
)
async def test_client_is_asked_to_renew_after_half_the_lifetime(
    identity: Identity, listeners: Listeners, *, renews: bool
) -> None:
    assert await is_asked_to_renew(identity, listeners.nodes) is renews


async def is_asked_to_renew(identity: Identity, address: str) -> bool:
    async with node_channel(identity, address) as channel:
        call = control_pb2_grpc.ControlStub(channel).GetCluster(GET)
        await call
        return RENEW in dict(await call.trailing_metadata())


async def test_client_is_asked_to_renew_when_another_root_issues(tmp_path: Path) -> None:
    """The old root is still trusted, so the client can renew."""
    new = Authority.create(CLUSTER, datetime.now(UTC))
    identity = certificate(CallerRole.MANAGER, MANAGER, root=new)
    chain = identity.certificate_pem + ROOT.certify(new.root_pem, datetime.now(UTC))
    rotating = Identity(chain, identity.key, new.root_pem + ROOT.root_pem)
    async with open_listeners(MadeUpSwarm(), tmp_path, lambda: rotating) as listeners:
        assert await is_asked_to_renew(AS_CLIENT, listeners.nodes)
        renewed = certificate(CallerRole.CLIENT, CLIENT, root=new)
        both = Identity(renewed.certificate_pem, renewed.key, rotating.root_pem)
        assert not await is_asked_to_renew(both, listeners.nodes)


async def test_closing_an_unstarted_server_releases_its_port() -> None:
    swarm, address = MadeUpSwarm(), f"127.0.0.1:{free_port()}"
    for _ in range(2):
        server = await make_bootstrap_server(
            address, lambda: AS_MANAGER, lambda: swarm, swarm.refused, note=swarm.note
        )
        await close(server, 0.0)
