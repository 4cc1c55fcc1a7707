"""A scripted Raft peer, for sending messages that a real manager would not."""

import asyncio
import ssl
import struct
from dataclasses import dataclass

from google.protobuf.message import Message
from tests.support.permissive import trust_all
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.compat.version import CURRENT
from swarmnet.host.node.identity import Identity
from swarmnet.manager.raft.member import Member, host_and_port, message_of
from swarmnet.manager.server.peer_tls import PeerSecurity


@dataclass
class Peer:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def connect(cls, mine: Identity, to: Member, context: ssl.SSLContext | None = None) -> Peer:
        """Connect to the Raft address of `to`, with the identity `mine`."""
        context = context or PeerSecurity(lambda: mine, judge=trust_all).client()
        host, port = host_and_port(to.raft_address)
        reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=to.node_id)
        return cls(reader, writer)

    def send(self, *messages: Message) -> None:
        for message in messages:
            raw = message.SerializeToString()
            self.write(struct.pack("<I", len(raw)) + raw)

    def write(self, raw: bytes) -> None:
        self.writer.write(raw)

    def greet(self, me: Member) -> None:
        self.send(raft.RaftHello(member=message_of(me), cluster_version=CURRENT))

    async def welcome(self) -> raft.RaftWelcome | None:
        """Return the next RaftWelcome without its `known` addresses, or None if the connection ended."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                (length,) = struct.unpack("<I", await self.reader.readexactly(4))
                welcome = raft.RaftWelcome.FromString(await self.reader.readexactly(length))
                welcome.ClearField("known")
                return welcome
        except asyncio.IncompleteReadError, OSError:
            self.close()
            return None

    def close(self) -> None:
        self.writer.transport.abort()
