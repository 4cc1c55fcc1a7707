"""The DNS server of one sandbox. It runs on the DNS thread.

Queries are untrusted. A sandbox that uses up its share of the thread is not read from for a moment, so its
queries wait in its own sockets, and delay nobody else.
"""

import socket
import struct
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import repeat
from random import shuffle
from time import monotonic
from typing import Final, TypeAlias, cast

import structlog

from swarmnet.core.network.dns.messages import HEADER_BYTES, InvalidQuery, Query, find_records
from swarmnet.core.network.dns.names import View
from swarmnet.worker.network.dns.early_answers import EARLY_ANSWERS, MAX_QUERY_BYTES, Sockets
from swarmnet.worker.network.dns.forwarder import Admit, Forwarder
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.streams import Stream
from swarmnet.worker.network.dns.upstream import TIMEOUT_S, Upstream

log = structlog.get_logger()

_Cache: TypeAlias = dict[bytes, Iterator[bytes]]

LIMITS: Final = ("rate", "buffer", "connections", "pending", "queue", "upstream")
MAX_CONNECTIONS = 128
_IDLE_TIMEOUT_S: Final = TIMEOUT_S + 1
_WINDOW_S: Final = 0.02
_BUDGET = 400
"""The work that a sandbox may cause in one window. An answer from the cache, or _UNIT_S of work, costs 1."""
_UNIT_S: Final = 15e-6
_CONNECTION_COST: Final = 8
_FORWARD_COST: Final = 4
_MAX_COST: Final = 4 * _BUDGET
"""The most that one query costs, because its time includes any in which the thread did not run."""
_MAX_CACHED_RECORDS: Final = 8192
_MIN_CACHED: Final = 8
"""The number of responses that the cache holds however many records they have."""
_KEY_TAIL_BYTES: Final = 16
"""The bytes from the end of a query's name to its EDNS options, which do not affect the response."""
_LOG_PERIOD_S: Final = 60.0
_SO_MEMINFO: Final = 55
_DROPS: Final = struct.Struct("32xI")


class Server:
    """Answers one sandbox's queries, and counts the limits that they hit in `limit_hits`."""

    def __init__(
        self,
        sandbox_id: str,
        sockets: Sockets,
        view: View,
        upstream: Upstream,
        files: HostFiles,
        *,
        limit_hits: Counter[str],
        admit: Admit,
    ) -> None:
        self._id, (self.udp, self._tcp), self._limit_hits = sandbox_id, sockets, limit_hits
        self.poller = upstream.poller
        self.forwarder = Forwarder(upstream, files, self._on_limit, sandbox_id, admit, anchor=self.udp)
        self.connections: dict[_Connection, None] = {}
        self._buffer = bytearray(MAX_QUERY_BYTES)
        """Reused, because each allocation of 1 KiB or more makes glibc consolidate its free lists."""
        self._budget, self._window_end = _BUDGET, 0.0
        self._paused = self._sweeping = False
        self._log_at: dict[str, float] = {}
        self._drops = self._read_drops()
        self.set_view(view)

    def set_view(self, view: View) -> None:
        """Use this view, and forget the cached responses. Any thread may call this."""
        self.view = view
        self._udp_cache: _Cache = {}
        self.tcp_cache: _Cache = {}
        self._cached_records = 0

    def start(self) -> None:
        """Take over the sockets, and the queries that were held while the worker started."""
        held = EARLY_ANSWERS.release(self.udp)
        self.resume()
        for raw, client in held:
            if isinstance(result := self.answer(raw, b"", {}, tcp=False), Query):
                self.forwarder.forward(result, self.view, partial(self._send, client))
            elif result:
                self._send(client, result)

    def resume(self) -> None:
        """Continue reading queries, unless the server is closed."""
        if self.udp.fileno() >= 0:
            self._paused = False
            self.poller.watch(self.udp, self._read_datagram)
            self.poller.watch(self._tcp, self._accept)
            for each in self.connections:
                each.stream.resume()

    def close(self) -> None:
        self.forwarder.close()
        for each in list(self.connections):
            each.close()
        self.poller.close(self.udp)
        self.poller.close(self._tcp)

    def _read_datagram(self) -> None:
        try:
            size, client = self.udp.recvfrom_into(self._buffer)
            raw, cache = bytes(self._buffer[:size]), self._udp_cache
            if known := cache.get(key := raw[2 : raw.find(0, HEADER_BYTES) + _KEY_TAIL_BYTES]):
                self.udp.sendto(raw[:2] + next(known), client)
            elif isinstance(result := self.answer(raw, key, cache, tcp=False), Query):
                self.forwarder.forward(result, self.view, partial(self._send, client))
            elif result:
                self.udp.sendto(result, client)
        except OSError:
            pass  # nothing to read, or the client is unreachable
        if self._budget > 1:
            self._budget -= 1
        else:
            self.spend(1)

    def _send(self, client: tuple[str, int], response: bytes) -> None:
        try:  # noqa: SIM105 - suppress() takes a microsecond
            self.udp.sendto(response, client)
        except OSError:
            pass

    def answer(self, raw: bytes, key: bytes, cache: _Cache, *, tcp: bool) -> bytes | Query:
        """Handle a cache miss: return the response, b"" to send none, or the Query to forward upstream.

        The caller fetches `cache` first, so that a response from an outdated view stays in an outdated cache.
        """
        end = raw.find(0, HEADER_BYTES)
        if mixed_case := not (name := raw[HEADER_BYTES:end]).islower():  # some clients randomize it
            key = key[:10] + name.lower() + key[end - 2 :]
            if known := cache.get(key):
                response = next(known)
                return raw[:2] + response[:10] + name + response[end - 2 :]
        try:
            query = Query(raw, tcp)
        except InvalidQuery as error:
            return error.response
        started_at = monotonic()
        if (found := find_records(query, self.view, shuffle)) is None:
            self._budget -= _CONNECTION_COST if tcp else _FORWARD_COST
            return query
        if mixed_case:
            query.raw = raw[:HEADER_BYTES] + name.lower() + raw[end:]
        if isinstance(found, int):
            responses = cast("Iterator[bytes]", repeat(query.error(found)))
        else:
            responses = query.responses(found)
        if end == query.end - 5:  # a zero byte in a label would cut the key short
            self._remember(cache, key, responses, 0 if isinstance(found, int) else len(found))
        self._budget -= min(int((monotonic() - started_at) / _UNIT_S), _MAX_COST)
        response = next(responses)
        return raw[:2] + (response[:10] + name + response[end - 2 :] if mixed_case else response)

    def _remember(self, cache: _Cache, key: bytes, responses: Iterator[bytes], records: int) -> None:
        if self._cached_records > _MAX_CACHED_RECORDS and len(cache) > _MIN_CACHED:
            self._cached_records = 0
            self._udp_cache.clear()
            self.tcp_cache.clear()
        cache[key] = responses
        self._cached_records += records + 2

    def spend(self, cost: int) -> None:
        """Account for work, and pause until the window ends if the sandbox has used up its budget."""
        self._budget -= cost
        if self._budget <= 0 and not self._paused:
            now, windows = monotonic(), 1 - self._budget / _BUDGET
            if (drops := self._read_drops()) > self._drops:
                self._on_limit("buffer", drops - self._drops)
            if now < self._window_end:
                self._pause(self._window_end - now, "rate")
            self._budget, self._drops = _BUDGET, drops
            self._window_end = max(now, self._window_end) + windows * _WINDOW_S

    def _pause(self, delay_s: float, limit: str) -> None:
        self._paused = True
        self.poller.call_later(delay_s, self.resume)
        self.poller.unwatch(self.udp)
        self.poller.unwatch(self._tcp)
        for each in self.connections:
            each.stream.pause()
        self._on_limit(limit)

    def _read_drops(self) -> int:
        """Return the number of queries that the kernel has dropped because the socket's buffer was full."""
        return int(_DROPS.unpack(self.udp.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _DROPS.size))[0])

    def _accept(self) -> None:
        if len(self.connections) >= MAX_CONNECTIONS:
            self._on_limit("connections")
            self.poller.unwatch(self._tcp)  # further ones wait in the listen queue
            return
        try:
            sock, _ = self._tcp.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError:  # out of descriptors or memory
            self._pause(_WINDOW_S, "connections")
            return
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connections[_Connection(self, sock)] = None
        if not self._sweeping:
            self._close_idle()
        self.spend(_CONNECTION_COST)

    def forget(self, connection: _Connection) -> None:
        if len(self.connections) >= MAX_CONNECTIONS and not self._paused:
            self.poller.watch(self._tcp, self._accept)
        self.connections.pop(connection, None)

    def _close_idle(self) -> None:
        """Close the connections that have sent no query since the last call."""
        for each in list(self.connections):
            if not each.active:
                each.close()
            each.active = False
        self._sweeping = bool(self.connections)
        if self._sweeping:
            self.poller.call_later(_IDLE_TIMEOUT_S, self._close_idle)

    def _on_limit(self, limit: str, count: int = 1) -> None:
        self._limit_hits[limit] += count
        if (now := monotonic()) >= self._log_at.get(limit, 0):
            self._log_at[limit] = now + _LOG_PERIOD_S
            log.warning("DNS queries hit a limit", task=self._id, limit=limit)


class _Connection:
    """A client's TCP connection. Its queries are answered concurrently, also after it has stopped sending."""

    def __init__(self, server: Server, sock: socket.socket) -> None:
        self._server = server
        self.stream = Stream(server.poller, sock, self._on_queries, self._on_end)
        self.active = True
        self._forwarded = 0
        self._ended = False

    def close(self) -> None:
        self.stream.close()
        self._server.forget(self)

    def _on_queries(self, queries: list[bytes]) -> None:
        server = self._server
        for raw in queries:
            cache, self.active = server.tcp_cache, True
            if len(raw) > MAX_QUERY_BYTES:
                self.close()
            elif known := cache.get(key := raw[2 : raw.find(0, HEADER_BYTES) + _KEY_TAIL_BYTES]):
                self.stream.send(raw[:2] + next(known))
            elif isinstance(result := server.answer(raw, key, cache, tcp=True), Query):
                self._forwarded += 1
                server.forwarder.forward(result, server.view, self._reply)
            elif result:
                self.stream.send(result)
        server.spend(1 + len(queries))

    def _reply(self, response: bytes) -> None:
        self._forwarded -= 1
        self.stream.send(response)
        if self._ended:
            self._on_end()

    def _on_end(self) -> None:
        self._ended = True
        if not self._forwarded and not self.stream.unsent:
            self.close()
