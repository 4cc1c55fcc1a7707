"""Two manager daemons as the product wires them, callers of every kind, and every way to make a call."""

import pkgutil
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from importlib import import_module

import grpc.aio
import pytest
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.support.waiting import until
from tests.unit.manager.daemons import hosts
from tests.unit.manager_listeners import certificate, said

from swarmnet.api import v1
from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.pipe import Pipe
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.identity.tokens import parse_token
from swarmnet.core.store.state import Transaction
from swarmnet.host.aio.streams import preserve_status
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.enrol import enrol
from swarmnet.host.node.identity import Identity, make_request
from swarmnet.manager import active
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.roots import issuing
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft import node
from swarmnet.manager.server import interceptor, key_check

_API = [
    import_module(f"{v1.__name__}.{each.name}")
    for each in pkgutil.iter_modules(v1.__path__)
    if each.name.endswith("_pb2")
]
METHODS = {
    f"{service.name}.{method.name}": method
    for module in (*_API, health_pb2, reflection_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
"""The descriptor of each RPC in any .proto file, by a name such as `Control.Watch`."""
ROLES = {"worker": types.ROLE_WORKER, "manager": types.ROLE_MANAGER}


def rpcs_of(*services):
    return {name for name in METHODS if name.partition(".")[0] in services}


PIPELINED = {name for name in rpcs_of("Control") if not METHODS[name].server_streaming}


def request_for(rpc, /, **fields):
    return GetMessageClass(METHODS[rpc].input_type)(**fields).SerializeToString()


def open_call(channel, rpc, metadata=()):
    """Open a call of any kind as a two-way stream of bytes. On the wire, all four kinds are the same."""
    path = f"/{METHODS[rpc].containing_service.full_name}/{METHODS[rpc].name}"
    return preserve_status(channel.stream_stream(path)(metadata=metadata, timeout=TIMEOUT_S))


async def responses(channel, rpc, request, *, metadata=(), is_last=lambda raw: False):
    """Send one encoded request, and return the encoded responses."""
    path = f"/{METHODS[rpc].containing_service.full_name}/{METHODS[rpc].name}"
    stream, received = channel.unary_stream(path)(request, metadata=metadata, timeout=TIMEOUT_S), []
    try:
        while (raw := await stream.read()) is not grpc.aio.EOF:
            received.append(raw)
            if is_last(raw):
                break
    except grpc.aio.AioRpcError as error:
        raise said(error) or error from None
    finally:
        stream.cancel()
    return received


async def call(channel, rpc, /, **fields):
    """Return the decoded response, or a stream's last one."""
    received = await responses(channel, rpc, request_for(rpc, **fields))
    return GetMessageClass(METHODS[rpc].output_type).FromString(received[-1])


async def status_of(work):
    try:
        await work
    except SwarmnetError as error:
        return error.status
    except grpc.aio.AioRpcError as error:
        return error.code().name
    return "OK"


@asynccontextmanager
async def pipeline(channel):
    pipe = Pipe(channel)
    try:
        yield pipe
    finally:
        await pipe.close()


def manager_on(host):
    return host.daemon._swarm()


class WiredSwarm:
    def __init__(self, leader, follower):
        self.leader, self.follower = leader, follower
        self.store = manager_on(leader).store

    def connect(self, identity, at):
        """Open a channel to the API port of the "leader" or the "follower"."""
        return node_channel(identity, getattr(self, at).address)

    async def as_root(self, rpc, /, **fields):
        """Call the leader's socket, and wait until the follower knows the result."""
        async with grpc.aio.insecure_channel(self.leader.socket) as channel:
            response = await call(channel, rpc, **fields)
        await self.replicated()
        return response

    async def replicated(self):
        index = self.store.state.index
        await until(lambda: manager_on(self.follower).store.state.index >= index)

    async def events(self):
        return (await self.as_root("Control.ListEvents")).events

    async def client(self, **fields):
        signing = make_request()
        issued = await self.as_root(
            "CertificateAuthority.IssueClientCertificate", csr_pem=signing.pem, **fields
        )
        return Identity(issued.certificate_pem.encode(), signing.key, issued.root_certificate_pem.encode())

    async def node(self, role):
        """Return the identity of a new "worker" or "manager". No daemon runs with it."""
        token = parse_token(getattr(await self.leader.tokens(), role))
        request = ca_pb2.IssueCertificateRequest(role=ROLES[role], hostname=f"n{self.store.state.index}")
        enrolment = await enrol(token, [self.leader.bootstrap], request)
        await self.replicated()
        return enrolment.identity

    async def caller(self, kind):
        """Return the identity of a caller such as "reader", or "removed worker"."""
        match kind.split():
            case ["operator"]:
                return await self.client()
            case ["reader"]:
                return await self.client(read_only=True)
            case ["ci"]:
                return await self.client(read_only=True, update_images="shop")
            case ["worker"]:
                return await self.node("worker")
            case ["manager"]:
                return manager_on(self.follower).credentials
            case ["removed" | "demoted" as how, role]:
                identity = await (self.node(role) if role in ROLES else self.caller(role))
                await (self.remove if how == "removed" else self.demote)(identity)
                return identity
            case ["unlisted" | "foreign" as how, role]:
                return self.copy_of(await self.caller(role), foreign=how == "foreign")
        raise ValueError(kind)

    def copy_of(self, identity, *, foreign=False):
        """Certify another key for the same subject, with the swarm's root key or a foreign one."""
        view, cluster_id = Transaction(self.store.state), identity.cluster_id
        own = issuing(view.cluster(), secrets_of(view)).authority
        root = Authority.create(cluster_id, datetime.now(UTC)) if foreign else own
        made = certificate(CallerRole(identity.role), identity.node_id, root=root, cluster_id=cluster_id)
        return Identity(made.certificate_pem, made.key, identity.root_pem)

    async def remove(self, identity):
        is_node = identity.role.removeprefix("swarmnet-") in ROLES
        await self.as_root(
            f"Control.Remove{'Node' if is_node else 'Client'}", ref=identity.node_id, force=True
        )

    async def demote(self, identity):
        await self.as_root("Control.UpdateNode", ref=identity.node_id, role=types.ROLE_WORKER)
        await until(lambda: self.store.state.get(types.Node, identity.node_id).role == types.ROLE_WORKER)
        await self.replicated()


@asynccontextmanager
async def wired_swarm(folder):
    """Yield a swarm whose leader stays the same, however long the machine stalls."""
    steady = partial(node.Tuning, election_min_s=NEVER_S, election_max_s=2 * NEVER_S, fallback_s=NEVER_S)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node, "Tuning", steady)
        patch.setattr(key_check, "BEHIND_S", NEVER_S)
        patch.setattr(interceptor, "_LAG_PAUSE_S", 0)
        patch.setattr(active, "Refusals", partial(active.Refusals, window_s=0.05))
        async with hosts(folder) as (leader, follower):
            await leader.init()
            await follower.join((await leader.tokens()).manager, leader.bootstrap)
            swarm = WiredSwarm(leader, follower)
            await swarm.replicated()
            yield swarm
