"""Names that nobody has here are asked of the resolvers that the host has, from the host's network."""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from swarmnet.core.limits import RESOLVER_ADDRESS

_PORT: Final = 53
_TIMEOUT_S: Final = 2.0
"""The limit for each resolver; whoever asks waits five seconds, by default."""
_MOST_RESOLVERS: Final = 3
_ID_BYTES: Final = 2
_FLAGS_AT, _QUESTION_AT = 2, 12
_REFUSALS: Final = (2, 4, 5)
"""SERVFAIL, NOTIMP and REFUSED (RFC 1035): as the C library does, the next resolver is asked."""
_KNOWS_OR_ASKS: Final = 0x0480
"""The flags of a server that is responsible for the name, or asks others for whoever wants to know it."""


def task_resolv_conf(hosts: str, search: Sequence[str] = (), options: Sequence[str] = ()) -> str:
    """A task's resolv.conf(5), of the host's: its search list and options, unless the service has others, and
    the task's own resolver.

    Names are looked up as they are before the search list is tried, unless one of them says otherwise.
    """
    replaced = ["nameserver", *(["search", "domain"] if search else []), *(["options"] if options else [])]
    kept = [line for line in hosts.splitlines() if line.split() and line.split()[0] not in replaced]
    kept += [f"search {' '.join(search)}"] if search else []
    kept += [f"options {' '.join(options)}"] if options else []
    kept = [line for line in kept if not line.lstrip().startswith(("#", ";"))]
    if not any("ndots:" in line for line in kept):
        kept.append("options ndots:0")
    return "\n".join([f"nameserver {RESOLVER_ADDRESS}", *kept, ""])


def read_resolv_conf(path: Path) -> str:
    """The file's text; empty if there is none, which stands for a resolver on the host itself."""
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError:
        return ""


class Outside:
    """The host's resolvers, as its resolv.conf names them at that moment."""

    def __init__(self, resolv_conf: Path) -> None:
        self._resolv_conf = resolv_conf

    async def ask(self, query: bytes, resolvers: Sequence[str] = (), *, tcp: bool) -> bytes:
        """The first answer of any of them, or of `resolvers` in their place; empty if none comes.

        One that refuses, or only names other servers, says nothing of the name: it counts only if no other
        one knows better.
        """
        exchange = _by_tcp if tcp else _by_udp
        refusal = b""
        for resolver in resolvers or self._resolvers():
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    answer = await exchange(resolver, query)
            except (OSError, EOFError, TimeoutError):
                continue
            if not _is_useless(answer):
                return answer
            refusal = answer
        return refusal

    def _resolvers(self) -> list[str]:
        lines = (line.split() for line in read_resolv_conf(self._resolv_conf).splitlines())
        named = [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver"]
        return named[:_MOST_RESOLVERS] or ["127.0.0.1"]


class _Answer(asyncio.DatagramProtocol):
    """Waits for the response to one query: nobody else's, and none that was guessed."""

    def __init__(self, sent: bytes) -> None:
        self._sent = sent
        self.received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        if data[:_ID_BYTES] == self._sent[:_ID_BYTES] and _question(data) == _question(self._sent):
            self._settle(data)

    def error_received(self, exc: Exception) -> None:
        if not self.received.done():
            self.received.set_exception(exc)

    def _settle(self, data: bytes) -> None:
        if not self.received.done():
            self.received.set_result(data)


def _is_useless(answer: bytes) -> bool:
    flags, _, answers = struct.unpack_from("!HHH", answer.ljust(_QUESTION_AT, b"\0"), _FLAGS_AT)
    rcode = flags & 15
    return rcode in _REFUSALS or (rcode == 0 and not answers and not flags & _KNOWS_OR_ASKS)


def _question(message: bytes) -> bytes:
    """The name and type asked for, whatever the case of its letters."""
    end = message.find(b"\0", _QUESTION_AT)
    return message[_QUESTION_AT : end + 5].lower()


async def _by_udp(resolver: str, query: bytes) -> bytes:
    """Asks from a port of its own and with an id of its own, so that an answer is hard to forge."""
    sent = secrets.token_bytes(_ID_BYTES) + query[_ID_BYTES:]
    transport, waiting = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: _Answer(sent), remote_addr=(resolver, _PORT)
    )
    try:
        transport.sendto(sent)
        return query[:_ID_BYTES] + (await waiting.received)[_ID_BYTES:]
    finally:
        transport.close()


async def _by_tcp(resolver: str, query: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(resolver, _PORT)
    try:
        writer.write(framed(query))
        await writer.drain()
        return await read_framed(reader)
    finally:
        writer.close()


def framed(message: bytes) -> bytes:
    """The message as it goes over TCP: with its length before it (RFC 1035, 4.2.2)."""
    return len(message).to_bytes(2, "big") + message


async def read_framed(reader: asyncio.StreamReader) -> bytes:
    """One message. IncompleteReadError at the end."""
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
