"""HTTP connections that race a server's addresses (RFC 8305).

urllib3 waits for each address in turn, so a host whose IPv6 route leads nowhere would never get to IPv4.
"""

import asyncio
import os
import socket
from collections.abc import Sequence
from contextlib import closing
from typing import Any, Final

from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import NewConnectionError

_HEAD_START_S: Final = 0.25
"""How long an address is tried alone, before the next one is tried too."""


class _ResolvedLoop(asyncio.SelectorEventLoop):
    """An event loop that knows its one server's addresses, so that the timeout does not count slow DNS."""

    def __init__(self, found: Sequence[object]) -> None:
        super().__init__()
        self._found = found

    async def getaddrinfo(self, *_: Any, **__: Any) -> Any:
        return self._found

    async def connect(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """Return a socket to the first address that answers, or raise the error of the preferred address."""
        try:
            async with asyncio.timeout(timeout_s):
                transport, _ = await self.create_connection(
                    asyncio.Protocol, host, port, happy_eyeballs_delay=_HEAD_START_S, all_errors=True
                )
        except TimeoutError:
            raise TimeoutError("timed out") from None
        except ExceptionGroup as failures:
            first = failures.exceptions[0]
            if isinstance(first, OSError) and first.errno:  # asyncio's text omits the reason
                raise OSError(first.errno, os.strerror(first.errno)) from None
            raise first from None
        with closing(transport):
            opened: socket.socket = transport.get_extra_info("socket").dup()
            return opened


class _Connection(HTTPConnection):
    def _new_conn(self) -> socket.socket:
        assert isinstance(self.timeout, float | int), "every request has a timeout"
        try:
            found = socket.getaddrinfo(self._dns_host, self.port, socket.AF_UNSPEC, socket.SOCK_STREAM)
            loop = _ResolvedLoop(found)
            opened = asyncio.run(loop.connect(self.host, self.port, self.timeout), loop_factory=lambda: loop)
        except (OSError, UnicodeError) as error:  # UnicodeError: not a valid host name
            raise NewConnectionError(self, str(error)) from error
        opened.settimeout(self.timeout)
        return opened


class _TlsConnection(_Connection, HTTPSConnection):
    pass


CONNECTIONS: Final = {"http": _Connection, "https": _TlsConnection}
"""The class for the connections of a pool, by its scheme."""
