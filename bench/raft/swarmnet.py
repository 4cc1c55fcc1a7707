"""Managers on loopback with default settings, and clients with an operator's certificate."""

import signal
from pathlib import Path

import grpc.aio
from bench.raft.load import MEMBERS
from tests.e2e.manager_process import Manager, eventually

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc, control_pb2, control_pb2_grpc
from swarmnet.client.client import Client
from swarmnet.client.client import Identity as ClientIdentity
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request


class SwarmnetClient:
    """A client built on `swarmnet.client`, which sends all calls over one stream."""

    def __init__(self, credentials: Identity, address: str) -> None:
        identity = ClientIdentity(credentials.root_pem, credentials.certificate_pem, credentials.key)
        self._swarm = Client([address], identity)

    async def write(self, key: int, value: str, timeout_s: float | None = None) -> None:
        request = control_pb2.UpdateConfigRequest(ref=_name(key), labels={"value": value})
        await self._swarm.UpdateConfig(request, timeout_s)

    async def read(self, key: int) -> str:
        return (await self._swarm.GetConfig(control_pb2.GetRequest(ref=_name(key)))).labels["value"]

    async def close(self) -> None:
        await self._swarm.close()


class UnaryClient:
    """A client built on the generated gRPC stub, which makes one RPC per call."""

    def __init__(self, credentials: Identity, address: str) -> None:
        self._channel = node_channel(credentials, address)
        self._control = control_pb2_grpc.ControlStub(self._channel)

    async def write(self, key: int, value: str, timeout_s: float | None = None) -> None:
        request = control_pb2.UpdateConfigRequest(ref=_name(key), labels={"value": value})
        await self._control.UpdateConfig(request, timeout=timeout_s)

    async def read(self, key: int) -> str:
        return (await self._control.GetConfig(control_pb2.GetRequest(ref=_name(key)))).labels["value"]

    async def close(self) -> None:
        await self._channel.close()


class Swarmnet:
    name = "swarmnet"

    def __init__(self, folder: Path, keys: int, members: int = MEMBERS) -> None:
        self.keys = keys
        self._folder = folder
        self._managers = [Manager(folder / f"m{number}") for number in range(members)]
        self._credentials: Identity | None = None

    async def start(self) -> None:
        for manager in self._managers:
            manager.folder.mkdir(parents=True)
            await manager.start()
        first, *others = self._managers
        await first.init()
        token = (await first.tokens()).manager
        for manager in others:
            await manager.join(token, first.bootstrap)
        self._credentials = await _issue(first)
        await eventually(self._healthy)
        async with grpc.aio.insecure_channel(first.socket) as channel:
            control = control_pb2_grpc.ControlStub(channel)
            for key in range(self.keys):
                await control.CreateConfig(
                    control_pb2.CreateConfigRequest(name=_name(key), data=b"-", labels={"value": "first"})
                )

    async def leader(self) -> int:
        """Return the leader's index. Raise ValueError if there is no leader."""
        nodes = await self._managers[0].nodes()
        (leader,) = (view.node.address for view in nodes if view.manager_status == "Leader")
        return [each.address for each in self._managers].index(leader)

    def pid(self, member: int) -> int:
        process = self._managers[member].process
        assert process is not None, "not started"
        return process.pid

    def client(self, member: int) -> SwarmnetClient:
        return SwarmnetClient(self._issued(), self._managers[member].address)

    def unary_client(self, member: int) -> UnaryClient:
        return UnaryClient(self._issued(), self._managers[member].address)

    def _issued(self) -> Identity:
        assert self._credentials is not None, "not started"
        return self._credentials

    async def kill(self, member: int) -> None:
        await self._managers[member].stop(signal.SIGKILL)

    async def restart(self, member: int) -> None:
        await self._managers[member].start()
        await eventually(self._healthy)

    async def stop(self) -> None:
        for manager in self._managers:
            if manager.process is not None:
                await manager.stop(signal.SIGKILL)

    async def _healthy(self) -> bool:
        """Report whether every manager serves a linearizable read that shows all members as reachable."""
        for manager in self._managers:
            nodes = await manager.nodes()
            statuses = sorted(view.manager_status for view in nodes)
            if statuses != ["Leader"] + ["Reachable"] * (len(self._managers) - 1):
                return False
        return True


def _name(key: int) -> str:
    return f"bench-{key:03}"


async def _issue(manager: Manager) -> Identity:
    """Obtain a client certificate, as `swarmnet swarm credentials` does."""
    key = new_key()
    request = ca_pb2.RenewCertificateRequest(csr_pem=signing_request(key).decode())
    async with grpc.aio.insecure_channel(manager.socket) as channel:
        answer = await ca_pb2_grpc.CertificateAuthorityStub(channel).IssueClientCertificate(request)
    return Identity(answer.certificate_pem.encode(), private_pem(key), answer.root_certificate_pem.encode())
