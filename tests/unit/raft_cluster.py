"""A test cluster of restartable Raft nodes in one process, with real mutual TLS on loopback."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import grpc.aio
from tests.support.permissive import admit_all, ignore, never_revoke, trust_all
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import retry, until

from swarmnet.api.v1 import raft_pb2, raft_pb2_grpc
from swarmnet.core.errors import NoLeader, OutcomeUnknown, Unavailable
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Joined, Member, end_of, from_proto, to_proto
from swarmnet.manager.raft.node import RaftNode, RaftService, Tuning, Wire
from swarmnet.manager.server.admission import nodes_admission
from swarmnet.manager.server.interceptor import Interceptor
from swarmnet.manager.server.peer_tls import PeerSecurity
from swarmnet.manager.server.tls import SERVER_OPTIONS, nodes_server

CLUSTER = "c" * 25
KEK = SecretBytes(b"k" * 32)


def name_of(number: int) -> str:
    """Return the node ID of manager `number`."""
    return f"m{number}".ljust(25, "0")


def certificate(root: Authority, node_id: str, role: CallerRole = CallerRole.MANAGER) -> Identity:
    key = new_key()
    issued = root.issue(signing_request(key), Subject(node_id, role, CLUSTER), datetime.now(UTC))
    return Identity(issued, private_pem(key), root.root_pem)


class Lines:
    """A state machine that lists its commands, each cut at the first zero byte. Applying `poison` raises."""

    def __init__(self) -> None:
        self.lines: list[bytes] = []
        self.restored = 0

    def apply(self, index: int, command: bytes) -> object:
        if command == b"poison":
            raise ValueError("poison")
        self.lines.append(command.partition(b"\0")[0])
        return index

    def freeze(self) -> Callable[[], bytes]:
        frozen = list(self.lines)
        return lambda: b"\n".join(frozen)

    def restore(self, snapshot: bytes) -> None:
        self.lines = snapshot.split(b"\n") if snapshot else []
        self.restored += 1


@dataclass
class Manager:
    """One manager, whose certificate and directory persist across `stop` and `start`."""

    node_id: str
    credentials: Identity
    directory: Path
    host: str = "127.0.0.1"
    port: int = field(default_factory=free_port)
    raft_port: int = field(default_factory=free_port)
    tuning: Tuning = field(default_factory=Tuning)
    machine: Lines = field(default_factory=Lines)
    service: RaftService = field(default_factory=lambda: RaftService(admit_all))
    server: grpc.aio.Server | None = None
    wire: Wire | None = None
    running: RaftNode | None = None
    refused: Counter[str] = field(default_factory=Counter)
    on_leadership: Callable[[bool], None] = field(default=lambda _leads: None)

    @property
    def node(self) -> RaftNode:
        assert self.running is not None
        return self.running

    @property
    def member(self) -> Member:
        return Member(self.node_id, f"{self.host}:{self.port}", f"{self.host}:{self.raft_port}")

    def channel(self, member: Member) -> grpc.aio.Channel:
        return node_channel(self.credentials, member.address, member.node_id)

    async def serve(self) -> None:
        """Open the API and Raft ports without starting the Raft node."""
        self.server = grpc.aio.server(
            interceptors=[Interceptor(nodes_admission(CLUSTER), note=ignore, serving=never_revoke)],
            options=SERVER_OPTIONS,
        )
        raft_pb2_grpc.add_RaftServicer_to_server(self.service, self.server)
        self.server.add_secure_port(self.member.address, nodes_server(lambda: self.credentials))
        await self.server.start()
        self.wire = Wire(self.member, PeerSecurity(lambda: self.credentials, judge=trust_all), self.refused)
        await self.wire.open(self.member.raft_address)

    async def start(self, *, bootstrap: bool = False, join: Joined | None = None) -> None:
        if self.server is None:
            await self.serve()
        assert self.wire is not None
        self.machine = Lines()
        self.running = await RaftNode.start(
            wire=self.wire,
            directory=self.directory,
            kek=KEK,
            machine=self.machine,
            dial=self.channel,
            bootstrap=bootstrap,
            join=join,
            on_leadership=self.on_leadership,
            servicer=self.service,
            tuning=self.tuning,
            on_notice=ignore,
        )

    async def stop(self) -> None:
        if self.running is not None:
            await self.running.stop()
            self.running = None
        elif self.wire is not None:
            await self.wire.close()
        if self.server is not None:
            await self.server.stop(None)
            self.server = None

    async def join(self, other: Manager) -> None:
        """Join the cluster through `other`, which must be the leader."""
        if self.server is None:
            await self.serve()
        async with self.channel(other.member) as channel:
            request = raft_pb2.RaftJoinRequest(member=to_proto([self.member])[0])
            answer = await raft_pb2_grpc.RaftStub(channel).Join(request)
        members = tuple(from_proto(answer.members).values())
        await self.start(join=Joined(members, end_of(answer.at)))


@dataclass
class Cluster:
    root: Authority
    folder: Path
    tuning: Tuning
    managers: list[Manager] = field(default_factory=list)

    def new(self) -> Manager:
        node_id = name_of(len(self.managers) + 1)
        made = Manager(node_id, certificate(self.root, node_id), self.folder / node_id, tuning=self.tuning)
        self.managers.append(made)
        return made

    def leaders(self) -> list[Manager]:
        return [each for each in self.managers if each.running is not None and each.running.is_leader]

    async def leader(self) -> Manager:
        """Wait until there is exactly one leader, and return it."""
        await until(lambda: len(self.leaders()) == 1)
        return self.leaders()[0]

    async def put(self, command: bytes) -> object:
        """Commit a command once, even if a slow machine makes the leader change meanwhile."""
        proposed = False

        async def propose() -> object:
            nonlocal proposed
            leader = await self.leader()
            if proposed:
                await leader.node.read_barrier(TIMEOUT_S)
                if command.partition(b"\0")[0] in leader.machine.lines:
                    return None
            try:
                return await leader.node.propose(command, TIMEOUT_S)
            except OutcomeUnknown as unknown:
                proposed = True
                raise NoLeader from unknown

        return await retry(propose, Unavailable)

    async def grow(self, size: int) -> Manager:
        """Found a cluster, add managers until it has `size`, and return the leader."""
        first = self.new()
        await first.start(bootstrap=True)
        while len(self.managers) < size:
            await self.add()
        await until(lambda: all(len(each.node.members) == size for each in self.managers))
        return await self.leader()

    async def add(self) -> Manager:
        """Add a manager, with retries: on a slow machine the leader may step down while the second one
        starts.
        """
        new = self.new()

        async def join() -> None:
            await new.join(await self.leader())

        await retry(join, grpc.aio.AioRpcError)
        return new


@asynccontextmanager
async def cluster(folder: Path, size: int = 0, tuning: Tuning | None = None) -> AsyncIterator[Cluster]:
    made = Cluster(Authority.create(CLUSTER, datetime.now(UTC)), folder, tuning or Tuning())
    try:
        if size:
            await made.grow(size)
        yield made
    finally:
        await asyncio.gather(*(each.stop() for each in made.managers))
