"""Idle connections to the Raft port do not lock out managers."""

import asyncio
from collections import Counter
from itertools import islice

from tests.support.idle_connections import idle
from tests.support.permissive import trust_all
from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager_listeners import AS_MANAGER, MANAGER

from swarmnet.manager.raft.transport.connection import Connection
from swarmnet.manager.raft.transport.listener import Listener
from swarmnet.manager.server.peer_tls import PeerSecurity


class Opened(asyncio.Event):
    """A handler that is set once a connection has completed its TLS handshake."""

    def opened(self, connection: Connection) -> None:
        self.set()

    def frame(self, connection: Connection, raw: bytes) -> None:
        raise NotImplementedError

    def read_finished(self, connection: Connection) -> None: ...
    def closed(self, connection: Connection, reason: str) -> None: ...


async def test_one_silent_host_does_not_keep_a_manager_out() -> None:
    port, passed, refused = free_port(), Opened(), Counter[str]()
    security = PeerSecurity(lambda: AS_MANAGER, judge=trust_all)
    listener = Listener(f"127.0.0.1:{port}", passed, security.server, refused)
    try:
        async with idle(f"127.0.0.1:{port}", 64) as closed, asyncio.timeout(TIMEOUT_S):
            for ending in islice(asyncio.as_completed(closed), 48):
                await ending
            _, writer = await asyncio.open_connection(
                "127.0.0.1",
                port,
                ssl=security.client(),
                server_hostname=MANAGER,
                local_addr=("127.0.0.2", 0),
            )
            await passed.wait()
            writer.close()
        assert refused["RESOURCE_EXHAUSTED"] == 48
    finally:
        await listener.close()
