"""A manager's three gRPC servers on loopback with a fake swarm behind them, and test certificates."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc.aio
from tests.support.permissive import ignore
from tests.support.ports import free_port

from swarmnet.api.v1 import control_pb2, dispatcher_pb2, local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.pipe import Pipe
from swarmnet.core.errors import NotFound, SwarmnetError, Unauthenticated
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.status import TRAILER, decode
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.identity import Caller, CallerRole, current_caller
from swarmnet.manager.server.admission import Rpc, claimed_caller, source_of
from swarmnet.manager.server.bootstrap import BootstrapService, Issuer
from swarmnet.manager.server.local import LocalService
from swarmnet.manager.server.pipeline import Pipelines
from swarmnet.manager.server.role_check import OpenStreams
from swarmnet.manager.server.server import (
    AUTHORITY,
    BOOTSTRAP,
    CONTROL,
    DISPATCHER,
    make_bootstrap_server,
    make_nodes_server,
    make_socket_server,
)
from swarmnet.manager.store import Store

CLUSTER, MANAGER, WORKER, CLIENT = "c" * 25, "m" * 25, "w" * 25, "k" * 25
ROOT = Authority.create(CLUSTER, datetime.now(UTC))


def certificate(
    role: CallerRole,
    node_id: str,
    *,
    root: Authority = ROOT,
    cluster_id: str = CLUSTER,
    age: timedelta = timedelta(0),
) -> Identity:
    """Return an identity that was issued `age` ago."""
    key = new_key()
    issued_at = datetime.now(UTC) - age
    issued = root.issue(signing_request(key), Subject(node_id, role, cluster_id), issued_at)
    return Identity(issued, private_pem(key), root.root_pem)


AS_MANAGER = certificate(CallerRole.MANAGER, MANAGER)
AS_WORKER = certificate(CallerRole.WORKER, WORKER)
AS_CLIENT = certificate(CallerRole.CLIENT, CLIENT)


class Answers:
    """A fake of every service. It records its callers, and first raises each of `failures`."""

    def __init__(self) -> None:
        self.callers: list[Caller] = []
        self.failures: list[Exception] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.begun: list[str] = []
        """The configs that were requested. Each call blocks until `gate` is set."""
        self.dropped: list[str] = []
        self.request_ids: list[str] = []
        self.listed_bytes = 0
        """The size of the config that ListConfigs returns."""

    def _record_call(self) -> None:
        self.callers.append(current_caller())
        if self.failures:
            raise self.failures.pop(0)

    async def GetCluster(self, request: Any, context: Any) -> control_pb2.GetClusterResponse:
        self._record_call()
        return control_pb2.GetClusterResponse(leader_id=self.callers[-1].node_id)

    async def GetNetwork(self, request: control_pb2.GetRequest, context: Any) -> types.Network:
        raise NotFound(f"network {request.ref} not found", hint="Look at the list.")

    async def GetConfig(self, request: control_pb2.GetRequest, context: Any) -> types.Config:
        self._record_call()
        await self._wait_at_gate(request.ref)
        return types.Config(name=request.ref)

    async def UpdateConfig(
        self, request: control_pb2.UpdateConfigRequest, context: Any
    ) -> control_pb2.UpdateConfigResponse:
        self._record_call()
        self.request_ids.append(request.request_id)
        await self._wait_at_gate(request.ref)
        return control_pb2.UpdateConfigResponse(id=request.ref, version=len(self.begun))

    async def RemoveConfig(self, request: control_pb2.GetRequest, context: Any) -> control_pb2.RemoveResponse:
        self._record_call()
        await self._wait_at_gate(request.ref)
        return control_pb2.RemoveResponse(id=request.ref)

    async def _wait_at_gate(self, ref: str) -> None:
        self.begun.append(ref)
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.dropped.append(ref)
            raise

    async def ListConfigs(self, request: Any, context: Any) -> control_pb2.ListConfigsResponse:
        return control_pb2.ListConfigsResponse(configs=[types.Config(data=bytes(self.listed_bytes))])

    async def RenewCertificate(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def Watch(self, request: Any, context: Any) -> AsyncGenerator[control_pb2.WatchEvent]:
        self._record_call()
        await context.send_initial_metadata(())
        yield control_pb2.WatchEvent(network=types.Network(name="first"))
        yield control_pb2.WatchEvent(network=types.Network(name="second"))

    async def Session(
        self, requests: AsyncIterator[dispatcher_pb2.WorkerMessage], context: Any
    ) -> AsyncGenerator[dispatcher_pb2.ManagerMessage]:
        self._record_call()
        async for message in requests:
            hostname = message.hello.hostname or source_of(current_caller(), context)
            yield dispatcher_pb2.ManagerMessage(removed=dispatcher_pb2.Removed(reason=hostname))


@dataclass
class MadeUpSwarm:
    """A fake active manager. If `leading` is false, it forwards calls over `channel`."""

    answers: Answers = field(default_factory=Answers)
    leading: bool = True
    channel: grpc.aio.Channel | None = None
    refused: Counter[str] = field(default_factory=Counter)
    noted: list[tuple[str, Caller | None]] = field(default_factory=list)
    """The reason and caller of each refusal that was raised locally."""
    pipelines: Pipelines = field(default_factory=Pipelines)
    unrecognized: SwarmnetError | None = None
    _pipe: tuple[grpc.aio.Channel, Pipe] | None = None
    unknown: set[str] = field(default_factory=set)
    """The ids of nodes that count as removed."""
    streams: OpenStreams = field(init=False)
    met: list[str] = field(default_factory=list)
    """The peer addresses of authenticated callers."""

    def __post_init__(self) -> None:
        self.streams = OpenStreams(self.check_known)
        self.authorizer = self

    def servicer(self, service: str) -> object:
        if service == BOOTSTRAP:
            store = Store(new_state())
            return BootstrapService(store, Issuer(store, list), lambda: ROOT.root_pem, refused=ignore)
        assert service in {CONTROL, DISPATCHER, AUTHORITY}
        return self.answers

    def leads(self) -> bool:
        return self.leading

    def leader_channel(self) -> grpc.aio.Channel | None:
        return self.channel

    def check_forwardable(self, method: str, request: bytes) -> None:
        pass

    def leader_pipe(self) -> Pipe:
        assert self.channel is not None
        if self._pipe is None or self._pipe[0] is not self.channel or self._pipe[1].ended is not None:
            self._pipe = (self.channel, Pipe(self.channel))
        return self._pipe[1]

    def note(self, error: SwarmnetError, context: Any) -> None:
        self.noted.append((error.reason, claimed_caller(context)))

    async def admit_leading(self, rpc: Rpc) -> None:
        if self.unrecognized is not None:
            raise self.unrecognized

    def check_known(self, caller: Caller, service: str) -> None:
        if {caller.node_id, caller.via} & self.unknown:
            raise Unauthenticated(f"{caller.node_id} is unknown to {service}")

    def serving(self, path: str) -> AbstractContextManager[None]:
        return self.streams.serving(path)

    def has_majority(self) -> bool:
        return self.leading or self.channel is not None


class NoDaemon:
    """A fake daemon whose `info` returns the caller's role."""

    def info(self) -> local_pb2.LocalInfo:
        return local_pb2.LocalInfo(state=current_caller().role.value)

    async def init(self, request: local_pb2.InitRequest) -> local_pb2.InitResponse:
        raise NotImplementedError

    async def restore(self, key: SecretBytes, raw: bytes, *, keep_workers: bool) -> local_pb2.RestoreResponse:
        raise NotImplementedError

    async def join(self, request: local_pb2.JoinRequest) -> local_pb2.JoinResponse:
        raise NotImplementedError

    async def leave(self, *, force: bool) -> None:
        raise NotImplementedError

    async def unlock(self, unlock_key: SecretBytes) -> None:
        raise NotImplementedError

    async def prepare_take_over(self) -> local_pb2.PrepareTakeOverResponse:
        raise NotImplementedError

    async def take_over(self, request: local_pb2.TakeOverRequest) -> None:
        raise NotImplementedError


@dataclass(frozen=True)
class Listeners:
    """The addresses of a manager's three listeners."""

    nodes: str
    bootstrap: str
    socket: str


@asynccontextmanager
async def open_listeners(
    swarm: MadeUpSwarm, folder: Path, mine: Callable[[], Identity] = lambda: AS_MANAGER
) -> AsyncIterator[Listeners]:
    nodes, bootstrap = (f"127.0.0.1:{free_port()}" for _ in range(2))
    path = folder / "manager.sock"
    servers = [
        await make_nodes_server(
            nodes,
            CLUSTER,
            mine,
            lambda: swarm,
            refused=swarm.refused,
            pipelines=swarm.pipelines,
            note=swarm.note,
            mark_authenticated=swarm.met.append,
        ),
        await make_bootstrap_server(bootstrap, mine, lambda: swarm, swarm.refused, note=swarm.note),
        await make_socket_server(path, lambda: swarm, swarm.pipelines),
    ]
    local_pb2_grpc.add_LocalServicer_to_server(LocalService(NoDaemon()), servers[2])
    for server in servers:
        await server.start()
    try:
        yield Listeners(nodes, bootstrap, f"unix:{path}")
    finally:
        for server in servers:
            await server.stop(None)


def said(error: grpc.aio.AioRpcError) -> SwarmnetError | None:
    """Return the swarmnet error in a failed call's trailers, or None."""
    for key, value in error.trailing_metadata() or ():
        if key == TRAILER and isinstance(value, bytes):
            return decode(value)
    return None
