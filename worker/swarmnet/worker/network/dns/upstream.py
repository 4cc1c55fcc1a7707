"""Forwarding of DNS queries to upstream servers, from the host's network namespace."""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from swarmnet.host.system.resolv_conf import read_resolv_conf

_PORT: Final = 53
_TIMEOUT_S: Final = 2.0
"""The timeout for each server. Clients wait five seconds by default."""
_MAX_RESOLVERS: Final = 3
_ID_BYTES: Final = 2
_FLAGS_AT, _QUESTION_AT = 2, 12
_REFUSALS: Final = (2, 4, 5)
"""SERVFAIL, NOTIMP and REFUSED (RFC 1035), after which the next server is tried, as the C library does."""
_AA_OR_RA: Final = 0x0480
"""The AA and RA flags: the server is authoritative for the name, or offers recursion."""


class UpstreamResolvers:
    """Forwards queries to the servers in the host's resolv.conf, which is read for each query."""

    def __init__(self, resolv_conf: Path) -> None:
        self._resolv_conf = resolv_conf

    async def ask(self, query: bytes, resolvers: Sequence[str] = (), *, tcp: bool) -> bytes:
        """Return the first useful response from `resolvers` or else the host's servers, or b"" if none
        replies.

        A refusal or referral is returned only if no server gives a better response.
        """
        exchange = _query_tcp if tcp else _query_udp
        refusal = b""
        for resolver in resolvers or self._resolvers():
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    answer = await exchange(resolver, query)
            except (OSError, EOFError, TimeoutError):
                continue
            if not _is_refusal_or_referral(answer):
                return answer
            refusal = answer
        return refusal

    def _resolvers(self) -> list[str]:
        lines = (line.split() for line in read_resolv_conf(self._resolv_conf).splitlines())
        named = [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver"]
        return named[:_MAX_RESOLVERS] or ["127.0.0.1"]


class _ResponseWaiter(asyncio.DatagramProtocol):
    """Waits for the response to one query, ignoring datagrams with another id or question."""

    def __init__(self, sent: bytes) -> None:
        self._sent = sent
        self.received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        if data[:_ID_BYTES] == self._sent[:_ID_BYTES] and _question(data) == _question(self._sent):
            self._resolve(data)

    def error_received(self, exc: Exception) -> None:
        if not self.received.done():
            self.received.set_exception(exc)

    def _resolve(self, data: bytes) -> None:
        if not self.received.done():
            self.received.set_result(data)


def _is_refusal_or_referral(answer: bytes) -> bool:
    flags, _, answers = struct.unpack_from("!HHH", answer.ljust(_QUESTION_AT, b"\0"), _FLAGS_AT)
    rcode = flags & 15
    return rcode in _REFUSALS or (rcode == 0 and not answers and not flags & _AA_OR_RA)


def _question(message: bytes) -> bytes:
    """Return a message's question section in lower case."""
    end = message.find(b"\0", _QUESTION_AT)
    return message[_QUESTION_AT : end + 5].lower()


async def _query_udp(resolver: str, query: bytes) -> bytes:
    """Send a query over UDP from a new port and with a random id, so that the response is hard to forge."""
    sent = secrets.token_bytes(_ID_BYTES) + query[_ID_BYTES:]
    transport, waiting = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: _ResponseWaiter(sent), remote_addr=(resolver, _PORT)
    )
    try:
        transport.sendto(sent)
        return query[:_ID_BYTES] + (await waiting.received)[_ID_BYTES:]
    finally:
        transport.close()


async def _query_tcp(resolver: str, query: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(resolver, _PORT)
    try:
        writer.write(framed(query))
        await writer.drain()
        return await read_framed(reader)
    finally:
        writer.close()


def framed(message: bytes) -> bytes:
    """Prefix a DNS message with its length, for TCP (RFC 1035, 4.2.2)."""
    return len(message).to_bytes(2, "big") + message


async def read_framed(reader: asyncio.StreamReader) -> bytes:
    """Read one length-prefixed DNS message. Raise IncompleteReadError at the end of the stream."""
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
