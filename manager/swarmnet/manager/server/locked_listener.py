"""The port of Raft while this manager is locked: whoever connects is told just that.

Without it the other managers could not tell a locked manager from one that does not run. It has no secret to
lose, and nothing that comes in is looked at.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from swarmnet.core.text import hostport
from swarmnet.manager.raft.transport.link import LOCKED_ALERT

log = structlog.get_logger()

_AT_ONCE: Final = 64
_HELLO_S: Final = 3.0


class LockedListener:
    """Closed until `open`; both may be called again."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._server: asyncio.Server | None = None
        self._open = 0

    async def open(self) -> None:
        """If the port cannot be had, the operator finds out at the host, and unlocking names the reason."""
        host, port = hostport.split(self._address, 0)
        try:
            self._server = self._server or await asyncio.start_server(self._tell, host, port)
        except OSError as error:
            log.warning("other managers cannot see that this one is locked", error=str(error))

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _tell(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answers after the first bytes: to close a connection with unread bytes would reset it."""
        self._open += 1
        try:
            with suppress(OSError, TimeoutError):
                if self._open <= _AT_ONCE:
                    async with asyncio.timeout(_HELLO_S):
                        await reader.read(1 << 14)
                    writer.write(LOCKED_ALERT)
                    writer.write_eof()
        finally:
            self._open -= 1
            writer.close()
