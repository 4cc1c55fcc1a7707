"""Role changes on a worker: handing its identity to the local manager daemon, and taking one over."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.stand_in_manager import CLUSTER, WORKER, StandIn, Stream, assignment, running
from tests.unit.worker.test_worker_local import Host, info, refused

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import local_pb2, local_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from swarmnet.host.node.enrol import identity_from_take_over
from swarmnet.host.node.identity import MANAGER, Identity, make_request
from swarmnet.manager.identity import CallerRole
from swarmnet.worker.session import promotion as promotion_module


class ManagerDaemon(local_pb2_grpc.LocalServicer):
    """A fake local manager daemon that offers a key and records the identity that it receives."""

    def __init__(self) -> None:
        self.state = "inactive"
        self.offered = make_request()
        self.prepared = asyncio.Event()
        self.taken: asyncio.Queue[Identity] = asyncio.Queue()
        self.managers: list[str] = []

    async def GetInfo(self, request: Any, context: Any) -> local_pb2.LocalInfo:
        return local_pb2.LocalInfo(state=self.state)

    async def PrepareTakeOver(self, request: Any, context: Any) -> local_pb2.PrepareTakeOverResponse:
        self.prepared.set()
        return local_pb2.PrepareTakeOverResponse(
            csr_pem=self.offered.pem.decode(), bootstrap_address="192.0.2.1:2378"
        )

    async def TakeOver(self, request: local_pb2.TakeOverRequest, context: Any) -> local_pb2.TakeOverResponse:
        self.managers = list(request.manager_addresses)
        self.taken.put_nowait(identity_from_take_over(request, self.offered, MANAGER))
        self.state = "pending"
        return local_pb2.TakeOverResponse()

    async def Init(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def Join(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def Leave(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def Restore(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def Unlock(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def Attach(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def Monitor(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    @asynccontextmanager
    async def up(self, socket: Path) -> AsyncIterator[None]:
        server = grpc.aio.server()
        local_pb2_grpc.add_LocalServicer_to_server(self, server)
        server.add_insecure_port(f"unix:{socket}")
        await server.start()
        try:
            yield
        finally:
            await server.stop(grace=0)  # also removes the socket


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promotion_module, "_RETRY_S", 0.01)
    monkeypatch.setattr(promotion_module, "POLL_S", 0.01)


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture
async def manager() -> AsyncIterator[StandIn]:
    manager = StandIn()
    async with running(manager):
        yield manager


async def joined(stub: local_pb2_grpc.LocalAsyncStub, manager: StandIn) -> Stream:
    """Join the worker to the swarm and return its stream."""
    request = local_pb2.JoinRequest(token=manager.token.text(), addresses=[manager.bootstrap])
    call = asyncio.ensure_future(stub.Join(request))
    stream = await manager.stream()
    stream.assign(assignment(manager))
    await call
    return stream


async def next_capabilities(stream: Stream) -> types.NodeCapabilities:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            message = await stream.said.get()
            assert message is not None
            if message.HasField("hello"):
                return message.hello.capabilities
            if message.HasField("capabilities"):
                return message.capabilities


async def await_reason(stream: Stream, reason: str) -> types.NodeCapabilities:
    """Wait for capabilities with that `manager_reason`, skipping others such as an initial timeout."""
    while (said := await next_capabilities(stream)).manager_reason != reason:
        pass
    return said


async def test_worker_reports_readiness_of_the_local_manager_daemon(host: Host, manager: StandIn) -> None:
    daemon = ManagerDaemon()
    async with host.up() as stub:
        stream = await joined(stub, manager)
        await await_reason(stream, "no swarmnet-manager runs on its host")
        async with daemon.up(host.config.manager_socket):
            assert (await await_reason(stream, "")).manager
            daemon.state = "active"
            await await_reason(stream, "the swarmnet-manager on its host is active in a swarm")
        await await_reason(stream, "no swarmnet-manager runs on its host")
        host.config.manager_socket.touch()
        assert not (await await_reason(stream, "the swarmnet-manager on its host does not answer")).manager


async def test_identity_is_handed_over_when_the_managers_request_it(host: Host, manager: StandIn) -> None:
    daemon = ManagerDaemon()
    async with host.up() as stub, daemon.up(host.config.manager_socket):
        stream = await joined(stub, manager)
        stream.assign(assignment(manager, become_manager=True))
        async with asyncio.timeout(TIMEOUT_S):
            given = await daemon.taken.get()
        assert (given.node_id, given.role) == (WORKER, MANAGER)
        assert given.root_pem == manager.root.root_pem
        assert daemon.managers == [manager.address]
        (request,) = manager.renewals
        assert (request.role, request.bootstrap_address) == (types.ROLE_MANAGER, "192.0.2.1:2378")
        assert (await info(stub)).state == "active"  # until the managers end its membership

        promoted = dispatcher.Removed(reason="this node is a manager now", promoted=True)
        stream.answers.put_nowait(dispatcher.ManagerMessage(removed=promoted))
        async with asyncio.timeout(TIMEOUT_S):
            while (said := await info(stub)).state != "inactive":  # noqa: ASYNC110 - seen from outside
                await asyncio.sleep(0.01)
        assert (said.error, said.node_id) == ("", "")
        await until(lambda: host.kernel.calls[-2:] == ["remove_all", "close"])
        assert host.kernel.kept_ledger  # once demoted, it has the same id, and so the same keys
    async with host.up() as stub:
        assert (await info(stub)).state == "inactive"


async def test_handover_is_retried_until_the_certificate_is_issued(host: Host, manager: StandIn) -> None:
    daemon = ManagerDaemon()
    manager.renewal_error = PermissionDenied("node is not to be a manager")
    async with host.up() as stub, daemon.up(host.config.manager_socket):
        stream = await joined(stub, manager)
        stream.assign(assignment(manager, become_manager=True))
        async with asyncio.timeout(TIMEOUT_S):
            for _ in range(3):
                await manager.renewed.acquire()
        assert (await info(stub)).error == "node is not to be a manager"
        manager.renewal_error = None
        async with asyncio.timeout(TIMEOUT_S):
            await daemon.taken.get()


async def test_withdrawn_promotion_is_not_carried_out(host: Host, manager: StandIn) -> None:
    daemon = ManagerDaemon()
    manager.renewal_error = PermissionDenied("node is not to be a manager")
    async with host.up() as stub, daemon.up(host.config.manager_socket):
        stream = await joined(stub, manager)
        stream.assign(assignment(manager, become_manager=True))
        async with asyncio.timeout(TIMEOUT_S):
            await daemon.prepared.wait()
        stream.assign(assignment(manager))
        daemon.state = "active"  # once this is reported, the worker has also seen the assignment
        while (await next_capabilities(stream)).manager:
            pass
        manager.renewal_error = None
        daemon.state = "inactive"
        assert (await next_capabilities(stream)).manager
        daemon.state = "active"  # seen at the next poll, after any handover that the last one started
        assert not (await next_capabilities(stream)).manager
        assert daemon.taken.empty()


async def test_takeover_from_a_demoted_manager_survives_a_restart(host: Host, manager: StandIn) -> None:
    async with host.up() as stub:
        offered = await stub.PrepareTakeOver(local_pb2.PrepareTakeOverRequest())
        await stub.TakeOver(take_over_request(manager, offered.csr_pem))
        stream = await manager.stream()
        stream.assign(assignment(manager))
        await stream.next("hello")
        said = await info(stub)
        assert (said.node_id, said.cluster_id) == (WORKER, CLUSTER)
        async with refused(FailedPrecondition, IN_A_SWARM):
            await stub.PrepareTakeOver(local_pb2.PrepareTakeOverRequest())
        async with refused(FailedPrecondition, IN_A_SWARM):
            await stub.TakeOver(take_over_request(manager, offered.csr_pem))
    async with host.up() as stub:
        await (await manager.stream()).next("hello")
        assert (await info(stub)).node_id == WORKER


IN_A_SWARM = (
    "This node is already part of a swarm. Use `swarmnet swarm leave` to leave this swarm "
    "and join another one."
)


def take_over_request(
    manager: StandIn, csr_pem: str, role: CallerRole = CallerRole.WORKER
) -> local_pb2.TakeOverRequest:
    return local_pb2.TakeOverRequest(
        certificate_pem=manager.certified(csr_pem, role),
        root_certificate_pem=manager.root.root_pem.decode(),
        manager_addresses=[manager.address],
    )


async def test_takeover_rejects_a_mismatched_certificate(host: Host, manager: StandIn) -> None:
    mismatch = "the certificate is not a worker certificate for the offered key"
    no_key = "cannot take over the node: no key was offered for its new certificate"
    async with host.up() as stub:
        async with refused(FailedPrecondition, no_key):
            await stub.TakeOver(take_over_request(manager, make_request().pem.decode()))
        offered = await stub.PrepareTakeOver(local_pb2.PrepareTakeOverRequest())
        foreign = take_over_request(manager, offered.csr_pem)
        foreign.root_certificate_pem = StandIn().root.root_pem.decode()
        for bad in (
            take_over_request(manager, make_request().pem.decode()),
            take_over_request(manager, offered.csr_pem, CallerRole.MANAGER),
            foreign,
            local_pb2.TakeOverRequest(certificate_pem="junk", root_certificate_pem="junk"),
        ):
            async with refused(InvalidArgument, mismatch):
                await stub.TakeOver(bad)
        assert (await info(stub)).state == "inactive"
    assert not list(host.config.state_dir.rglob("node.pem"))
