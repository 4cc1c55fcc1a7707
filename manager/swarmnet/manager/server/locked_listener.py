"""The listener on the Raft port of a locked manager, which answers every connection with a "locked" alert.

It lets the other managers distinguish a locked manager from a stopped one. It holds no secrets and parses no
input.
"""

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from swarmnet.core.text import hostport
from swarmnet.manager.raft.transport.link import LOCKED_ALERT

log = structlog.get_logger()

_MAX_CONNECTIONS: Final = 64
_HELLO_TIMEOUT_S: Final = 3.0


class LockedListener:
    """Answers Raft connections with a TLS alert that means "locked". `open` and `close` are idempotent."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._server: asyncio.Server | None = None
        self._open = 0

    async def open(self) -> None:
        """Start listening. A failure is only logged, because unlocking reports it to the operator."""
        host, port = hostport.split(self._address, 0)
        try:
            self._server = self._server or await asyncio.start_server(self._send_alert, host, port)
        except OSError as error:
            log.warning("failed to listen on the raft port while locked", error=str(error))

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _send_alert(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send the "locked" TLS alert. Read first, because closing with unread data resets the connection."""
        self._open += 1
        try:
            with suppress(OSError, TimeoutError):
                if self._open <= _MAX_CONNECTIONS:
                    async with asyncio.timeout(_HELLO_TIMEOUT_S):
                        await reader.read(1 << 14)
                    writer.write(LOCKED_ALERT)
                    writer.write_eof()
        finally:
            self._open -= 1
            writer.close()
