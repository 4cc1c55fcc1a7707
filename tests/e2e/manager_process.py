"""swarmnet-manager as a real process on loopback."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

import grpc.aio
from tests.e2e.forked import Forked, fork_manager
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import poll

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc, local_pb2, local_pb2_grpc
from swarmnet.client.client import Identity
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.status import TRAILER, decode
from swarmnet.host.node.identity import new_key, private_pem, signing_request

T = TypeVar("T")


@dataclass
class Manager:
    """A manager process whose ports stay the same across restarts. `start` waits until it responds."""

    folder: Path
    port: int = field(default_factory=free_port)
    bootstrap_port: int = field(default_factory=free_port)
    raft_port: int = field(default_factory=free_port)
    forked: bool = False
    """Start from the fork server, which is quicker, instead of running the program."""
    process: asyncio.subprocess.Process | Forked | None = None

    @property
    def socket(self) -> str:
        return f"unix:{self.folder}/run/manager.sock"

    @property
    def bootstrap(self) -> str:
        return f"127.0.0.1:{self.bootstrap_port}"

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def arguments(self) -> list[str]:
        return [
            f"--state-dir={self.folder}/state",
            f"--run-dir={self.folder}/run",
            f"--listen-addr={self.address}",
            f"--bootstrap-addr={self.bootstrap}",
            f"--raft-addr=127.0.0.1:{self.raft_port}",
            "--advertise-addr=127.0.0.1",
            "--metrics-addr=",
            "--log-level=info",
        ]

    async def start(self) -> None:
        if self.forked:
            self.process = fork_manager(self.arguments(), self.folder / "log")
        else:
            with (self.folder / "log").open("ab") as log:
                self.process = await asyncio.create_subprocess_exec(
                    sys.executable, "-m", "swarmnet.manager.main", *self.arguments(), stderr=log
                )
        await eventually(self.info)

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send the signal and return the exit status."""
        assert self.process is not None
        if self.process.returncode is None:
            self.process.send_signal(number)
        return await (self.process.ended() if isinstance(self.process, Forked) else self.process.wait())

    async def info(self) -> local_pb2.LocalInfo:
        async with grpc.aio.insecure_channel(self.socket) as channel:
            return await local_pb2_grpc.LocalStub(channel).GetInfo(
                local_pb2.GetInfoRequest(), timeout=TIMEOUT_S
            )

    async def init(self) -> local_pb2.InitResponse:
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = local_pb2_grpc.LocalStub(channel)
            return await await_rpc(stub.Init(local_pb2.InitRequest(), timeout=TIMEOUT_S))

    async def join(self, token: str, *addresses: str) -> local_pb2.JoinResponse:
        request = local_pb2.JoinRequest(token=token, addresses=addresses)
        async with grpc.aio.insecure_channel(self.socket) as channel:
            return await await_rpc(local_pb2_grpc.LocalStub(channel).Join(request, timeout=TIMEOUT_S))

    async def leave(self, *, force: bool = False) -> None:
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = local_pb2_grpc.LocalStub(channel)
            await await_rpc(stub.Leave(local_pb2.LeaveRequest(force=force), timeout=TIMEOUT_S))

    async def tokens(self) -> control_pb2.GetJoinTokensResponse:
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            return await await_rpc(stub.GetJoinTokens(control_pb2.GetJoinTokensRequest(), timeout=TIMEOUT_S))

    async def operator(self) -> Identity:
        """Issue a client certificate, as `swarmnet swarm credentials` does."""
        key = new_key()
        request = ca_pb2.RenewCertificateRequest(csr_pem=signing_request(key).decode())
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = ca_pb2_grpc.CertificateAuthorityStub(channel)
            answer = await await_rpc(stub.IssueClientCertificate(request, timeout=TIMEOUT_S))
        root, certificate = answer.root_certificate_pem.encode(), answer.certificate_pem.encode()
        return Identity(root, certificate, private_pem(key))

    async def nodes(self) -> list[control_pb2.NodeView]:
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            listed = await await_rpc(stub.ListNodes(control_pb2.ListNodesRequest(), timeout=TIMEOUT_S))
            return list(listed.nodes)

    async def remove_node(self, node_id: str) -> None:
        request = control_pb2.RemoveNodeRequest(ref=node_id, force=True)
        async with grpc.aio.insecure_channel(self.socket) as channel:
            await await_rpc(control_pb2_grpc.ControlStub(channel).RemoveNode(request, timeout=TIMEOUT_S))

    async def create_network(self, name: str) -> str:
        """Create a network and return its ID."""
        request = control_pb2.CreateNetworkRequest(name=name, request_id=name)
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            return (await await_rpc(stub.CreateNetwork(request, timeout=TIMEOUT_S))).id

    async def networks(self) -> set[str]:
        async with grpc.aio.insecure_channel(self.socket) as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            listed = await await_rpc(stub.ListNetworks(control_pb2.ListRequest(), timeout=TIMEOUT_S))
        return {each.name for each in listed.networks}


@asynccontextmanager
async def managers(folder: Path, count: int, *, forked: bool = True) -> AsyncIterator[list[Manager]]:
    """Start `count` managers that are not in a swarm, and kill them on exit."""
    started = [Manager(folder / f"m{number}", forked=forked) for number in range(1, count + 1)]
    for manager in started:
        manager.folder.mkdir()
    try:
        await asyncio.gather(*(each.start() for each in started))
        yield started
    finally:
        for manager in started:
            if manager.process is not None:
                await manager.stop(signal.SIGKILL)


async def await_rpc(call: Awaitable[T]) -> T:
    """Await a gRPC call. If it fails, raise the SwarmnetError encoded in its trailer, if any."""
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        for key, value in error.trailing_metadata() or ():
            if key == TRAILER and isinstance(value, bytes) and (decoded := decode(value)) is not None:
                raise decoded from None
        raise


eventually = partial(poll, ignoring=(grpc.aio.AioRpcError, SwarmnetError))
