"""A fake manager for worker tests: real TLS and certificates, with a scripted dispatcher."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import grpc.aio
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, dispatcher_pb2_grpc
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import BadToken, SwarmnetError
from swarmnet.core.identity.tokens import JoinToken
from swarmnet.core.secret import SecretBytes
from swarmnet.core.status import TRAILER, encode
from swarmnet.host.node.identity import Identity, make_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.network.endpoints import not_attachable
from swarmnet.manager.server.tls import bootstrap_server, nodes_server

CLUSTER, WORKER, ATTACHED = "c" * 25, "w" * 25, "a" * 25
_ROLES = {types.ROLE_MANAGER: CallerRole.MANAGER, types.ROLE_WORKER: CallerRole.WORKER}


class Stream:
    """One session of a worker, from the manager's side."""

    def __init__(self, manager: StandIn) -> None:
        self.manager = manager
        self.said: asyncio.Queue[dispatcher.WorkerMessage | None] = asyncio.Queue()
        self.answers: asyncio.Queue[dispatcher.ManagerMessage | SwarmnetError | None] = asyncio.Queue()

    async def next(self, kind: str) -> Any:
        """Return the worker's next message of this kind, skipping heartbeats."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                message = await self.said.get()
                assert message is not None, f"the stream ended before any {kind}"
                if (field := message.WhichOneof("message")) == kind:
                    return getattr(message, kind)
                assert field == "heartbeat", f"{field} instead of {kind}"

    async def ended(self) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while await self.said.get() is not None:
                pass

    def assign(self, assignment: dispatcher.Assignment) -> None:
        self.answers.put_nowait(dispatcher.ManagerMessage(assignment=assignment))

    def ask(self, question: dispatcher.Question) -> None:
        self.answers.put_nowait(dispatcher.ManagerMessage(question=question))

    def remove(self, reason: str) -> None:
        self.answers.put_nowait(dispatcher.ManagerMessage(removed=dispatcher.Removed(reason=reason)))

    def close(self, error: SwarmnetError | None = None) -> None:
        self.answers.put_nowait(error)


class StandIn(
    dispatcher_pb2_grpc.DispatcherServicer,
    ca_pb2_grpc.CertificateAuthorityServicer,
    ca_pb2_grpc.BootstrapServicer,
):
    """A fake manager that accepts only the join token `token`. `start` sets `address` and `bootstrap`."""

    def __init__(self, root: Authority | None = None) -> None:
        self.root = root or Authority.create(CLUSTER, datetime.now(UTC))
        self.token = self.made_token(b"w" * 16)
        self.role = types.ROLE_WORKER
        self.shown_root: bytes | SwarmnetError | None = self.root.root_pem
        """The response to GetRootCertificate. If None, the call hangs."""
        self.grant: dict[str, bytes] = {}
        """Overrides for fields of certificate responses, to simulate a faulty manager."""
        self.streams: asyncio.Queue[Stream] = asyncio.Queue()
        self.tokens_seen: list[str] = []
        self.detached: asyncio.Queue[str] = asyncio.Queue()
        self.renewals: list[ca_pb2.RenewCertificateRequest] = []
        self.renewed = asyncio.Semaphore(0)
        self.roots_pem = self.root.root_pem
        """The trusted roots that it reports, the issuing one first."""
        self.chain_pem = b""
        self.reports: list[ca_pb2.ReportCertificateRequest] = []
        self.reported = asyncio.Semaphore(0)
        self.answering_reports = asyncio.Lock()
        """A test holds this to delay the answers to certificate reports."""
        self.renewal_error: SwarmnetError | None = None
        self.says_taken = False
        """If set, it sends a session's headers immediately, as a manager with a leader does."""
        self.address = self.bootstrap = ""
        self._servers: list[grpc.aio.Server] = []
        self.mine = self.node(CallerRole.MANAGER, "m" * 25)

    def made_token(self, secret: bytes) -> JoinToken:
        return JoinToken(self.root.digest, SecretBytes(secret))

    def worker(self) -> Identity:
        """Return a worker's identity, as if it had joined."""
        return self.node(CallerRole.WORKER)

    def node(self, role: CallerRole, node_id: str = WORKER, at: datetime | None = None) -> Identity:
        mine = make_request()
        return Identity(self._issue(mine.pem, node_id, role, at), mine.key, self.root.root_pem)

    async def stream(self) -> Stream:
        """Wait for the next session that a worker opens."""
        async with asyncio.timeout(TIMEOUT_S):
            return await self.streams.get()

    def certified(self, csr_pem: str, role: CallerRole = CallerRole.WORKER) -> str:
        """Issue a certificate for the worker's node id."""
        return self._issue(csr_pem.encode(), WORKER, role).decode()

    async def kill(self) -> None:
        """Stop the servers abruptly, as if the process had died."""
        for server in self._servers:
            await server.stop(grace=None)

    async def start(self) -> None:
        nodes, bootstrap = grpc.aio.server(), grpc.aio.server()
        dispatcher_pb2_grpc.add_DispatcherServicer_to_server(self, nodes)
        ca_pb2_grpc.add_CertificateAuthorityServicer_to_server(self, nodes)
        ca_pb2_grpc.add_BootstrapServicer_to_server(self, bootstrap)
        port = nodes.add_secure_port("127.0.0.1:0", nodes_server(lambda: self.mine))
        self.address = f"127.0.0.1:{port}"
        port = bootstrap.add_secure_port("127.0.0.1:0", bootstrap_server(lambda: self.mine))
        self.bootstrap = f"127.0.0.1:{port}"
        self._servers = [nodes, bootstrap]
        for server in self._servers:
            await server.start()

    def _issue(self, csr: bytes, node_id: str, role: CallerRole, at: datetime | None = None) -> bytes:
        return self.root.issue(csr, Subject(node_id, role, CLUSTER), at or datetime.now(UTC))

    async def Attach(self, request: dispatcher.AttachTaskRequest, context: Any) -> Any:
        """Only the network `open` is attachable."""
        if request.network != "open":
            network = types.Network(name=request.network)
            await _refuse(context, not_attachable(network, request.image, request.command))
        return dispatcher.AttachTaskResponse(task_id=ATTACHED)

    async def Detach(self, request: dispatcher.DetachTaskRequest, context: Any) -> Any:
        self.detached.put_nowait(request.task_id)
        return dispatcher.DetachTaskResponse()

    async def Session(self, requests: AsyncIterator[dispatcher.WorkerMessage], context: Any) -> Any:
        """Read the hello first, as a manager does, because a client that is still writing loses a refusal."""
        stream = Stream(self)
        if (hello := await anext(requests, None)) is not None:
            stream.said.put_nowait(hello)
        if self.says_taken:
            await context.send_initial_metadata(())
        self.streams.put_nowait(stream)
        reader = asyncio.create_task(_read(requests, stream))
        try:
            while (answer := await stream.answers.get()) is not None:
                if isinstance(answer, SwarmnetError):
                    await _refuse(context, answer)
                yield answer
        finally:
            reader.cancel()

    async def RenewCertificate(self, request: ca_pb2.RenewCertificateRequest, context: Any) -> Any:
        self.renewals.append(request)
        self.renewed.release()
        if self.renewal_error is not None:
            await _refuse(context, self.renewal_error)
        return self._answer(request.csr_pem, request.role)

    async def ReportCertificate(self, request: ca_pb2.ReportCertificateRequest, context: Any) -> Any:
        self.reports.append(request)
        self.reported.release()
        async with self.answering_reports:
            return ca_pb2.ReportCertificateResponse(root_certificate_pem=self.roots_pem.decode())

    async def GetRole(self, request: Any, context: Any) -> Any:
        return ca_pb2.GetRoleResponse(role=self.role, manager_addresses=[self.address])

    async def IssueClientCertificate(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def GetRootCertificate(self, request: Any, context: Any) -> Any:
        if self.shown_root is None:
            await asyncio.Event().wait()
        if isinstance(self.shown_root, SwarmnetError):
            await _refuse(context, self.shown_root)
        return ca_pb2.GetRootCertificateResponse(root_certificate_pem=self.shown_root)

    async def IssueCertificate(self, request: ca_pb2.IssueCertificateRequest, context: Any) -> Any:
        self.tokens_seen.append(request.token)
        if request.token != self.token.text():
            await _refuse(context, BadToken("A valid join token is necessary to join this cluster"))
        return self._answer(request.csr_pem)

    async def ReissueCertificate(self, request: ca_pb2.ReissueCertificateRequest, context: Any) -> Any:
        return self._answer(request.csr_pem)

    def _answer(self, csr_pem: str, wanted: types.Role.ValueType = 0) -> ca_pb2.IssueCertificateResponse:
        role = _ROLES[wanted or self.role]
        fields = {
            "certificate_pem": self._issue(csr_pem.encode(), WORKER, role) + self.chain_pem,
            "root_certificate_pem": self.roots_pem,
        } | self.grant
        return ca_pb2.IssueCertificateResponse(
            node_id=WORKER, role=self.role, manager_addresses=[self.address], cluster_id=CLUSTER, **fields
        )


async def _refuse(context: Any, error: SwarmnetError) -> None:
    await context.abort(grpc.StatusCode[error.status], error.message, ((TRAILER, encode(error)),))


async def _read(requests: AsyncIterator[dispatcher.WorkerMessage], stream: Stream) -> None:
    try:
        async for message in requests:
            stream.said.put_nowait(message)
    finally:
        stream.said.put_nowait(None)


@asynccontextmanager
async def running(*managers: StandIn) -> AsyncIterator[None]:
    for manager in managers:
        await manager.start()
    try:
        yield
    finally:
        for manager in managers:
            await manager.kill()


def assignment(*managers: StandIn, **fields: Any) -> dispatcher.Assignment:
    """Return an assignment that lists these managers."""
    known = [
        dispatcher.ManagerAddress(node_id=f"manager {number}", address=manager.address)
        for number, manager in enumerate(managers)
    ]
    return dispatcher.Assignment(
        node_id=WORKER, node_index=1, managers=known, **{"cluster_version": CURRENT} | fields
    )
