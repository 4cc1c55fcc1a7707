"""Exchanges with upstream DNS servers, from the host's network namespace if they are a plain address.

Servers are asked in order. One that refuses is passed over at once, and a slow one after RETRY_S, though its
answer still counts. A later server's "no such name" waits for the earlier ones, which may know private names.
A server that has answered nothing for SILENT_S is still asked, but no longer waited for.
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from os import urandom
from time import monotonic
from typing import Any, Final, TypeAlias

from swarmnet.core.network.dns.messages import (
    HEADER_BYTES,
    NOERROR,
    NOTIMP,
    NXDOMAIN,
    REFUSED,
    SERVFAIL,
    Query,
)
from swarmnet.worker.network.dns.inner_server import InnerServer, OverlayServer
from swarmnet.worker.network.dns.poller import Poller
from swarmnet.worker.network.dns.streams import Stream
from swarmnet.worker.network.dns.udp_pool import UdpPool, UdpSocket

_Server: TypeAlias = str | InnerServer | OverlayServer
Done: TypeAlias = Callable[[bytes, bool], None]
"""Takes a response, and whether it came from an OverlayServer."""

RETRY_S = 0.4
SILENT_S = 4.0
"""Less than the five seconds after which musl gives up."""
TIMEOUT_S: Final = 10.0
"""The time for which glibc waits by default."""
_PORT: Final = 53


class Upstream:
    """The forwarded DNS queries of all sandboxes, and which upstream servers have stopped responding."""

    def __init__(self, poller: Poller) -> None:
        self.poller = poller
        self.exchanges: set[Exchange] = set()
        self.answered_at: dict[_Server, float] = {}
        self.silent: set[_Server] = set()
        self.probes: dict[_Server, Exchange] = {}
        """For each server, the one answered exchange that stays open to learn whether the server responds."""
        self.udp = UdpPool(poller)
        self._ticking = False

    def ask(self, query: Query, servers: tuple[_Server, ...], done: Done) -> None:
        """Call `done` once, possibly at once, with the best response, or with b"" if no server responds."""
        self.exchanges.add(exchange := Exchange(self, query, servers, done))
        if not self._ticking:
            self._ticking = True
            self.poller.call_later(RETRY_S / 4, self._tick)
        exchange.ask_next()

    def forget(self, server: OverlayServer) -> None:
        """Drop what is known of a server whose sandbox is being closed."""
        self.answered_at.pop(server, None)
        self.silent.discard(server)

    def close(self) -> None:
        for each in list(self.exchanges):
            each.close()
        self.udp.close()

    def _tick(self) -> None:
        self._ticking, now = bool(self.exchanges), monotonic()
        if self._ticking:
            self.poller.call_later(RETRY_S / 4, self._tick)
        for each in [each for each in self.exchanges if each.due_at <= now]:
            each.on_timer(now)


class Exchange:
    """One forwarded query. It has a random id and its own ports, so that a response is hard to forge."""

    def __init__(self, upstream: Upstream, query: Query, servers: tuple[_Server, ...], done: Done) -> None:
        self._upstream, self._query, self._servers = upstream, query, servers
        self._done: Done | None = done
        self._sent = urandom(2) + query.raw[2:]
        self._open: dict[int, UdpSocket | Stream] = {}
        """The connections that await a response, by the server's position."""
        self._next = 0
        self._fallback = len(servers), b"", False
        """The first server that denied the name, or past the last for a refusal; then `done`'s arguments."""
        self._started_at = monotonic()
        self.due_at = self._started_at + RETRY_S

    def ask_next(self) -> None:
        """Ask further servers, up to one that is not silent. Finish if none is left to wait for."""
        while (position := self._next) < self._fallback[0]:
            self._next += 1
            try:
                self._connect(position)
            except OSError:
                continue
            if self._servers[position] not in self._upstream.silent:
                return
        position, response, is_from_overlay = self._fallback
        awaited = {self._servers[each] for each in self._open if each < position}
        if not awaited or (position < len(self._servers) and awaited <= self._upstream.silent):
            self._finish(response, is_from_overlay)

    def on_timer(self, now: float) -> None:
        upstream, age_s = self._upstream, now - self._started_at
        overdue = age_s >= SILENT_S
        for server in (self._servers[each] for each in self._open if overdue):
            if _is_tracked(server) and upstream.answered_at.get(server, 0) < self._started_at:
                upstream.silent.add(server)
        if age_s >= TIMEOUT_S or (overdue and (not self._done or self._fallback[0] < len(self._servers))):
            self.close()
            self._finish(self._fallback[1], self._fallback[2])
            return
        self.due_at = self._started_at + min(2 * age_s, TIMEOUT_S if overdue else SILENT_S)
        for each in () if self._query.tcp else self._open.values():
            with suppress(OSError):
                each.send(self._sent)
        if self._done:
            self.ask_next()

    def close(self) -> None:
        while self._open:
            self._disconnect(next(iter(self._open)))
        self._upstream.exchanges.discard(self)

    def _connect(self, position: int) -> None:
        server = self._servers[position]
        if not isinstance(server, str):
            connection = self._connect_inside(position, server)
        elif self._query.tcp:
            family, address = _socket_address(server)
            sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            connection = self._connect_tcp(position, sock, address)
        else:
            family, address = _socket_address(server)
            connection = self._upstream.udp.connect(family, address, partial(self._on_datagram, position))
        try:
            connection.send(self._sent)
        except OSError:
            connection.close()
            raise
        self._open[position] = connection

    def _connect_inside(self, position: int, server: InnerServer | OverlayServer) -> UdpSocket | Stream:
        sock, address = server.open(tcp=self._query.tcp)
        if self._query.tcp:
            return self._connect_tcp(position, sock, address)
        connection = UdpSocket(self._upstream.udp, sock, None)
        connection.connect(address, partial(self._on_datagram, position))
        return connection

    def _connect_tcp(self, position: int, sock: socket.socket, address: Any) -> Stream:
        try:
            with suppress(BlockingIOError):
                sock.connect(address)
            on_end = partial(self._on_response, position, b"")
            return Stream(self._upstream.poller, sock, partial(self._on_messages, position), on_end)
        except OSError:
            sock.close()
            raise

    def _disconnect(self, position: int) -> None:
        self._open.pop(position).close()
        probes = self._upstream.probes
        if probes and probes.get(self._servers[position]) is self:
            del probes[self._servers[position]]

    def _on_datagram(self, position: int, response: bytes | None) -> None:
        if response is None or self._matches(response):
            self._on_response(position, response or b"")

    def _on_messages(self, position: int, messages: list[bytes]) -> None:
        if messages:
            self._on_response(position, messages[0] if self._matches(messages[0]) else b"")

    def _matches(self, response: bytes) -> bool:
        """Report whether a message responds to this query. Some servers omit the question from an error."""
        sent, end = self._sent, self._query.end
        if len(response) < HEADER_BYTES or response[:2] != sent[:2] or not response[2] & 0x80:
            return False
        if not response[5]:
            return response[3] & 15 not in (NOERROR, NXDOMAIN)
        theirs, ours = response[HEADER_BYTES:end], sent[HEADER_BYTES:end]
        return theirs == ours or theirs.lower() == ours.lower()

    def _on_response(self, position: int, response: bytes) -> None:
        """Handle a server's response, which is empty if the server is unreachable."""
        self._disconnect(position)
        is_from_overlay = isinstance(self._servers[position], OverlayServer)
        if response and _is_tracked(self._servers[position]):
            self._upstream.answered_at[self._servers[position]] = monotonic()
            self._upstream.silent.discard(self._servers[position])
        if not self._done or (response and not response[3] & 15 and (response[7] or response[6])):
            self._finish(response, is_from_overlay)
            return
        if (
            response
            and (rank := len(self._servers) if _is_refusal(response) else position) <= self._fallback[0]
        ):
            self._fallback = rank, response, is_from_overlay
        self.ask_next()

    def _finish(self, response: bytes, is_from_overlay: bool) -> None:
        for position in list(self._open) if self._open else ():
            if self._upstream.probes.setdefault(self._servers[position], self) is not self:
                self._disconnect(position)
        if not self._open:
            self._upstream.exchanges.discard(self)
        done, self._done = self._done, None
        if done:
            done(response, is_from_overlay)


def _is_tracked(server: _Server) -> bool:
    """Report whether to remember if a server responds. Runtimes' servers and sandboxes come and go."""
    return isinstance(server, str) or (isinstance(server, OverlayServer) and server.anchor.fileno() >= 0)


def _is_refusal(response: bytes) -> bool:
    """Report whether the C library would try the next server after this response without records.

    That includes a referral: the server is neither authoritative nor recursive, and did not truncate.
    """
    rcode = response[3] & 15
    return rcode in (SERVFAIL, NOTIMP, REFUSED) or not (rcode or response[2] & 6 or response[3] & 0x80)


@lru_cache(256)
def _socket_address(server: str) -> tuple[int, Any]:
    """Return the family and socket address of a server. A link-local one names its interface after `%`."""
    family, *_, address = socket.getaddrinfo(server, _PORT, flags=socket.AI_NUMERICHOST)[0]
    return int(family), address
