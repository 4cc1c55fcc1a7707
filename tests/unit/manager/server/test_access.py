"""Who may call what on real manager daemons: every RPC, role and listener, directly and through a follower.

The expectations repeat no annotation of the .proto files. An RPC that is not named here is only for operators
if it belongs to Control, and a new service is for nobody.
"""

import asyncio

import grpc.aio
import pytest
from tests.sim.cluster import pair_key
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager.wired_swarm import (
    METHODS,
    PIPELINED,
    call,
    manager_on,
    open_call,
    pipeline,
    request_for,
    responses,
    rpcs_of,
    status_of,
)
from tests.unit.obedient_worker import KEY_OFFER

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1.options_pb2 import Roles
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import PermissionDenied, Unauthenticated
from swarmnet.core.identity.listed_keys import credential_in
from swarmnet.host.node.channel import bootstrap_channel
from swarmnet.host.node.identity import make_request
from swarmnet.manager.server import quotas

pytestmark = pytest.mark.extended
at_both = pytest.mark.parametrize("at", ["leader", "follower"])


def named(service, names):
    return {f"{service}.{name}" for name in names.split()}


HEALTH = named("Health", "Check Watch")
STANDARD = HEALTH | rpcs_of("ServerReflection")
OWN_CERTIFICATE = named("CertificateAuthority", "RenewCertificate ReportCertificate GetRole")
MANAGERS_REPORTS = named("Control", "ReportLock ReportHostWorker NoteRefusals")
READS = named(
    "Control",
    "GetCluster ListClients GetClient CheckClient ListNodes GetNode ListNetworks GetNetwork ListFlows "
    "ListServiceFlows CheckPolicy ConfirmPolicy ConfirmApplied ListConfigs GetConfig ListSecrets GetSecret "
    "ListServices GetService ServiceLogs GetTaskUsage ListTasks GetTask ListVolumes GetVolume ListImages "
    "ListKeys GetEncryption GetHealth GetRaftStatus Events ListEvents Watch",
)
CHECKED_BY_HANDLER = {"Control.UpdateServiceImage", "CertificateAuthority.IssueClientCertificate"}
"""Whether a read-only client may make these calls depends on the request. They have their own tests below."""
READER = READS | STANDARD | CHECKED_BY_HANDLER
ALLOWED = {
    "operator": READER | rpcs_of("Control") - MANAGERS_REPORTS - {"Control.Pipeline"},
    "reader": READER,
    "ci": READER,
    "worker": rpcs_of("Dispatcher") | HEALTH | OWN_CERTIFICATE,
    "manager": {"Control.GetCluster", "Control.GetRaftStatus", "Raft.Locate"}.union(
        MANAGERS_REPORTS, OWN_CERTIFICATE, STANDARD, rpcs_of("Bootstrap")
    ),
}
REVOKED = {
    **{f"{how} {role}": set() for how in ("removed", "unlisted") for role in ALLOWED if role != "ci"},
    "demoted manager": OWN_CERTIFICATE,
}
CALLS = METHODS.keys() - {"Control.Pipeline"}
"""A pipeline grants nothing by itself, so it is judged by the calls that it carries."""
REFUSED = {"PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED"}
UNDECODABLE = b"\xff"
"""The leader decodes a request after authorizing it, so this one shows the decision and changes nothing."""


def hello_of(worker):
    address = f"2001:db8::{int(worker.node_id, 36) % 0xFFFF:x}:{int(worker.node_id, 36) % 0xFFFD:x}"
    hello = dispatcher.Hello(
        hostname=worker.node_id, gossip_address=f"[{address}]:7946", data_path_address=address
    )
    key = pair_key(worker.node_id)
    hello.pair_key, hello.signing_key = key.public, key.signing_key
    hello.key_offer, hello.capabilities.cluster_version = KEY_OFFER, CURRENT
    return request_for("Dispatcher.Session", hello=hello)


async def probe(channel, rpc, identity, metadata):
    if rpc == "Dispatcher.Session" and identity:
        request = hello_of(identity)
    else:
        request = UNDECODABLE if rpc.startswith(("Control.", "CertificateAuthority.", "Bootstrap.")) else b""
    received = await responses(channel, rpc, request, metadata=metadata, is_last=lambda _: True)
    if rpc == "Dispatcher.Session" and any(
        dispatcher.ManagerMessage.FromString(each).HasField("removed") for each in received
    ):
        raise Unauthenticated("the worker learns only that it was removed")


async def statuses(calls):
    return dict(zip(calls, await asyncio.gather(*map(status_of, calls.values())), strict=True))


async def admitted(channel, identity=None, *, rpcs=CALLS, metadata=()):
    """Return the RPCs that the listener does not refuse."""
    found = await statuses({rpc: probe(channel, rpc, identity, metadata) for rpc in rpcs})
    assert not {rpc for rpc, status in found.items() if status in ("INTERNAL", "DEADLINE_EXCEEDED")}
    # A follower tells an unlisted Raft peer to ask the leader.
    deferred = {rpc for rpc in rpcs_of("Raft") if found.get(rpc) == "UNAVAILABLE"}
    return {rpc for rpc, status in found.items() if status not in REFUSED} - deferred


async def admitted_in_pipeline(channel, forwarded=None):
    async with pipeline(channel) as pipe:
        found = await statuses(
            {rpc: pipe.call(METHODS[rpc].name, UNDECODABLE, TIMEOUT_S, forwarded) for rpc in PIPELINED}
        )
    return {rpc for rpc, status in found.items() if status not in REFUSED}


def test_every_role_of_the_api_has_expectations():
    callers = {"client": "operator", "image_updater": "ci"}
    assert {callers.get(each.name, each.name) for each in Roles.DESCRIPTOR.fields} == {*ALLOWED, "anyone"}


@at_both
@pytest.mark.parametrize("kind", [*ALLOWED, *REVOKED])
async def test_each_caller_reaches_only_its_rpcs(wired, kind, at):
    identity, expected = await wired.caller(kind), (ALLOWED | REVOKED)[kind]
    rpcs = CALLS if kind in ALLOWED else ALLOWED[kind.split()[-1]]  # its role already refuses the others
    async with wired.connect(identity, at) as channel:
        assert await admitted(channel, identity, rpcs=rpcs) == expected
        assert await admitted_in_pipeline(channel) == expected & PIPELINED


@pytest.mark.parametrize("role", [*ALLOWED, "anonymous"])
async def test_api_port_needs_a_certificate_from_the_swarms_root(wired, role):
    if role == "anonymous":
        channel = bootstrap_channel(manager_on(wired.leader).credentials.root_pem, wired.leader.address)
    else:
        channel = wired.connect(await wired.caller(f"foreign {role}"), "leader")
    async with channel:
        assert await status_of(call(channel, "Health.Check")) == "UNAVAILABLE"


@at_both
async def test_bootstrap_port_serves_only_joins_whatever_the_caller_claims(wired, at):
    host = getattr(wired, at)
    async with bootstrap_channel(manager_on(host).credentials.root_pem, host.bootstrap) as channel:
        assert await admitted(channel, rpcs=METHODS, metadata=metadata_of(ROOT)) == rpcs_of("Bootstrap")


@at_both
async def test_root_at_the_socket_has_an_operators_rights(wired, at):
    async with grpc.aio.insecure_channel(getattr(wired, at).socket) as channel:
        assert await admitted(channel, rpcs=CALLS - rpcs_of("Local")) == ALLOWED["operator"]
        assert await admitted_in_pipeline(channel) == ALLOWED["operator"] & PIPELINED


# Forwarding

ROOT = control.PipelineCaller(role="swarmnet-client")


def claim_of(identity):
    """Return what a manager sends when it forwards a caller's call. None of it is secret."""
    credential = credential_in(identity.certificate_pem).encode()
    return control.PipelineCaller(node_id=identity.node_id, role=identity.role, credential=credential)


def metadata_of(claim):
    values = {"node": claim.node_id, "role": claim.role, "credential": claim.credential}
    return tuple((f"swarmnet-forwarded-{key}", value) for key, value in values.items())


@pytest.mark.parametrize(
    "kind", ["worker", "reader", "removed manager", "demoted manager", "unlisted manager"]
)
async def test_only_a_current_manager_can_speak_for_another_caller(wired, kind):
    async with wired.connect(await wired.caller(kind), "leader") as channel:
        assert not await admitted(channel, rpcs=CALLS - PIPELINED, metadata=metadata_of(ROOT))
        assert not await admitted_in_pipeline(channel, ROOT)
        for role in ("manager", "worker"):
            claim = claim_of(other := await wired.caller(role))
            assert not await admitted(channel, other, rpcs=ALLOWED[role], metadata=metadata_of(claim))


async def test_follower_does_not_pass_on_a_claimed_caller_as_its_own(wired):
    async with wired.connect(await wired.caller("removed manager"), "follower") as channel:
        found = await statuses({rpc: probe(channel, rpc, None, metadata_of(ROOT)) for rpc in CALLS})
        async with pipeline(channel) as pipe:
            found["pipelined"] = await status_of(pipe.call("GetJoinTokens", b"", TIMEOUT_S, ROOT))
    assert set(found.values()) <= {*REFUSED, "UNAVAILABLE"}


# Rights that depend on the request


@at_both
@pytest.mark.parametrize("kind", ["reader", "ci"])
async def test_read_only_client_gets_no_better_certificate(wired, kind, at):
    identity, signing = await wired.caller(kind), make_request()
    rpc = "CertificateAuthority.IssueClientCertificate"
    async with wired.connect(identity, at) as channel:
        for fields in ({}, {"read_only": True, "update_images": "bank"}):
            with pytest.raises(PermissionDenied):
                await call(channel, rpc, csr_pem=signing.pem, another=True, **fields)
        issued = await call(channel, rpc, csr_pem=signing.pem, read_only=False)
    renewed = signing.certified(issued.certificate_pem, issued.root_certificate_pem)
    assert (renewed.node_id, renewed.role) == (identity.node_id, "swarmnet-reader")


@at_both
@pytest.mark.parametrize("kind", ["worker", "demoted manager"])
async def test_renewal_gives_a_worker_no_managers_certificate(wired, kind, at):
    rpc, csr = "CertificateAuthority.RenewCertificate", make_request().pem
    async with wired.connect(await wired.caller(kind), at) as channel:
        with pytest.raises(PermissionDenied):
            await call(channel, rpc, csr_pem=csr, role="ROLE_MANAGER")
        await call(channel, rpc, csr_pem=csr, role="ROLE_WORKER")


@at_both
async def test_ci_client_passes_only_for_a_service_of_its_stack(wired, at):
    """The empty image is refused as invalid after the grant is checked, so no registry is asked."""
    found = {}
    for stack in ("shop", "bank"):
        spec = {
            "name": f"{stack}_{at}",
            "image": "host",
            "command": ["true"],
            "labels": {"com.docker.stack.namespace": stack},
        }
        await wired.as_root("Control.CreateService", spec=spec)
        for kind in ("reader", "ci"):
            async with wired.connect(await wired.caller(kind), at) as channel:
                found[kind, stack] = await status_of(
                    call(channel, "Control.UpdateServiceImage", ref=spec["name"])
                )
    assert found == dict.fromkeys(found, "PERMISSION_DENIED") | {("ci", "shop"): "INVALID_ARGUMENT"}


# Revocation

ENDLESS = {
    "Control.Watch": {"bookmark": True},
    "Control.Events": {"follow": True, "since": {"seconds": 1}},
    "Health.Watch": {},
    "ServerReflection.ServerReflectionInfo": {"list_services": ""},
}
"""The streams that answer at once and then stay open, also in a swarm without tasks."""


async def open_stream(channel, rpc, request, metadata=()):
    stream = open_call(channel, rpc, metadata)
    await stream.write(request)
    assert await stream.read() is not grpc.aio.EOF
    return stream


async def rest_of(stream):
    received = []
    while (raw := await stream.read()) is not grpc.aio.EOF:
        received.append(raw)
    return received


@at_both
@pytest.mark.parametrize("kind", ALLOWED)
async def test_removal_ends_the_callers_streams(wired, kind, at):
    identity = await (wired.node(kind) if kind == "manager" else wired.caller(kind))
    async with wired.connect(identity, at) as channel:
        streams = {
            rpc: await open_stream(channel, rpc, request_for(rpc, **ENDLESS[rpc]))
            for rpc in ENDLESS.keys() & ALLOWED[kind]
        }
        await wired.remove(identity)
        ends = await statuses({rpc: rest_of(stream) for rpc, stream in streams.items()})
    assert ends == dict.fromkeys(streams, "UNAUTHENTICATED")


@at_both
async def test_removal_ends_a_workers_session(wired, at):
    worker = await wired.caller("worker")
    async with wired.connect(worker, at) as channel:
        session = await open_stream(channel, "Dispatcher.Session", hello_of(worker))
        await wired.remove(worker)
        assert dispatcher.ManagerMessage.FromString((await rest_of(session))[-1]).HasField("removed")


@pytest.mark.parametrize("revoke", ["remove", "demote"])
async def test_revoked_manager_loses_the_streams_that_it_forwards(wired, revoke):
    manager, worker = await wired.node("manager"), await wired.node("worker")
    async with wired.connect(manager, "leader") as channel:
        watch = await open_stream(
            channel, "Control.Watch", request_for("Control.Watch", bookmark=True), metadata_of(ROOT)
        )
        session = await open_stream(
            channel, "Dispatcher.Session", hello_of(worker), metadata_of(claim_of(worker))
        )
        await getattr(wired, revoke)(manager)
        assert await status_of(rest_of(watch)) == await status_of(rest_of(session)) == "UNAUTHENTICATED"


@at_both
async def test_open_pipeline_carries_no_call_after_removal(wired, at):
    operator = await wired.caller("operator")
    async with wired.connect(operator, at) as channel, pipeline(channel) as pipe:
        for expected in ("INVALID_ARGUMENT", "UNAUTHENTICATED"):
            if expected == "UNAUTHENTICATED":  # the client removes itself, and still gets that response
                await pipe.call("RemoveClient", request_for("Control.RemoveClient", ref=operator.node_id))
                await wired.replicated()
            calls = {
                rpc: pipe.call(METHODS[rpc].name, UNDECODABLE) for rpc in ALLOWED["operator"] & PIPELINED
            }
            assert set((await statuses(calls)).values()) == {expected}


# Quotas


@pytest.mark.parametrize(
    ("kind", "at", "limit", "beyond"),
    [
        ("worker", "leader", 128, "RESOURCE_EXHAUSTED"),
        ("reader", "follower", 256, "RESOURCE_EXHAUSTED"),
        ("operator", "leader", 256, "OK"),
    ],
)
async def test_open_streams_are_limited_across_a_callers_connections(wired, kind, at, limit, beyond):
    identity = await wired.caller(kind)
    async with wired.connect(identity, at) as first, wired.connect(identity, at) as second:
        streams = await asyncio.gather(*(open_stream(first, "Health.Watch", b"") for _ in range(limit)))
        assert await status_of(probe(second, "Health.Watch", identity, ())) == beyond
        assert not any(each.done() for each in streams)


@at_both
@pytest.mark.parametrize("kind", ["worker", "reader"])
async def test_request_bytes_count_in_calls_streams_and_pipelines(wired, kind, at, monkeypatch):
    monkeypatch.setattr(quotas, "CALLER_REQUEST_BYTES", 0)
    rpcs = {rpc for rpc in ALLOWED[kind] - STANDARD if not METHODS[rpc].client_streaming}
    async with wired.connect(await wired.caller(kind), at) as channel:
        found = await statuses({rpc: responses(channel, rpc, UNDECODABLE) for rpc in rpcs})
        if kind == "reader":
            async with pipeline(channel) as pipe:
                found["pipelined"] = await status_of(pipe.call("ListNodes", UNDECODABLE))
    assert found == dict.fromkeys(found, "RESOURCE_EXHAUSTED")
