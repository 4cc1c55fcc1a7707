"""The listener on the Raft port, with limits on concurrent TLS handshakes."""

import asyncio
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from typing import Final

import structlog

from swarmnet.host.aio.jobs import Jobs
from swarmnet.manager.raft.member import host_and_port
from swarmnet.manager.raft.transport.connection import Connection, Handler

log = structlog.get_logger()

HANDSHAKE_TIMEOUT_S: Final = 3.0
_MAX_HANDSHAKES: Final = 64
"""The limit of concurrent handshakes. Further connections are closed."""
_MAX_PER_ADDRESS: Final = 16
"""The limit of concurrent handshakes per source address, so that one host cannot lock out the managers."""
_PAUSE_S: Final = 0.1
"""The pause after accept() fails, for example for lack of file descriptors."""


class Listener:
    """Accepts TLS connections on one event loop. `refused` counts the rejected clients by reason."""

    def __init__(
        self, address: str, handler: Handler, context: Callable[[], ssl.SSLContext], refused: Counter[str]
    ) -> None:
        """Listen at host:port. Raise OSError on failure."""
        host, port = host_and_port(address)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=_MAX_HANDSHAKES)
        self._socket.setblocking(False)
        self._handler = handler
        self._context = context
        self._refused = refused
        self._handshakes = Jobs()
        self._per_address: Counter[str] = Counter()  # handshakes in progress
        self._unstarted: set[socket.socket] = set()  # accepted, but the handshake has not started
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self._listen()

    async def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._closed = True
        await self._handshakes.cancel()
        for each in (self._socket, *self._unstarted):
            each.close()

    def _listen(self) -> None:
        if not self._closed:
            self._loop.add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        try:
            accepted, (address, *_) = self._socket.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError as error:
            log.warning("cannot accept a Raft connection", error=str(error))
            self._loop.remove_reader(self._socket)
            self._loop.call_later(_PAUSE_S, self._listen)
            return
        if len(self._handshakes) >= _MAX_HANDSHAKES or self._per_address[address] >= _MAX_PER_ADDRESS:
            self._refused["RESOURCE_EXHAUSTED"] += 1
            accepted.close()
            return
        accepted.setblocking(False)
        self._unstarted.add(accepted)
        task = self._handshakes.start(self._handshake(accepted))
        self._per_address[address] += 1
        task.add_done_callback(lambda _: self._handshake_done(address))

    def _handshake_done(self, address: str) -> None:
        self._per_address[address] -= 1
        if not self._per_address[address]:
            del self._per_address[address]

    async def _handshake(self, accepted: socket.socket) -> None:
        self._unstarted.discard(accepted)
        try:
            await self._loop.connect_accepted_socket(
                lambda: Connection(self._handler),
                accepted,
                ssl=self._context(),
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            )
        except (OSError, TimeoutError) as error:
            self._refused["UNAUTHENTICATED"] += 1
            log.debug("TLS handshake failed on the Raft port", error=str(error))
