"""The DNS server at 127.0.0.11 in each sandbox, which answers swarm names and forwards other queries.

The data path's thread opens the sockets in the namespace; everything else runs on the event loop. Queries are
untrusted, and rate limits keep one sandbox from occupying the worker.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import structlog

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.dns_names import View
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.worker.network.dns.answers import ForwardQuery, answer, server_failure
from swarmnet.worker.network.dns.saved_views import load, save
from swarmnet.worker.network.dns.upstream import UpstreamResolvers, framed, read_framed

log = structlog.get_logger()

Sockets: TypeAlias = tuple[socket.socket, socket.socket]
"""A UDP socket and a listening TCP socket."""
OpenSockets: TypeAlias = Callable[[str, Callable[[], Sockets]], Awaitable[Sockets]]
"""Calls a function in the namespace of the sandbox with that id. Raises OSError if there is none."""

_MAX_FORWARDED: Final = 64
"""The limit on one sandbox's pending upstream queries. Further ones are dropped, and the client retries."""
_MAX_CONNECTIONS: Final = 64
_IDLE_S: Final = 10.0
_MAX_QUERY_BYTES: Final = 4096
_BURST: Final = 16
_PAUSE_S: Final = 0.02
"""The pause after _BURST consecutive queries from one sandbox, which leaves time for other work."""
_MAX_CACHED: Final = 256


def listen() -> Sockets:
    """Open the DNS sockets in the calling thread's network namespace."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for each in (udp, tcp):
            each.bind((RESOLVER_ADDRESS, RESOLVER_PORT))
        tcp.listen(_MAX_CONNECTIONS)
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp


class Resolvers:
    """Runs a DNS server in each sandbox, and saves their DNS records in `views_file` for the next process."""

    def __init__(self, open_sockets: OpenSockets, upstream: UpstreamResolvers, views_file: Path) -> None:
        self._open_sockets = open_sockets
        self._upstream = upstream
        self._path = views_file
        self._writer = BackgroundWriter[Mapping[str, View]](partial(save, views_file), {})
        self._running: dict[str, _Resolver] = {}
        self._failed: set[str] = set()
        """Sandboxes whose sockets could not be opened, for example because another one shares the namespace.
        """

    async def resume(self) -> None:
        """Serve the DNS records that the previous worker process saved, until `serve` provides newer ones."""
        known = await asyncio.to_thread(load, self._path)
        self._writer = BackgroundWriter[Mapping[str, View]](partial(save, self._path), known)
        await self._run(known)

    async def serve(self, views: Mapping[str, View]) -> None:
        """Serve exactly these views, keyed by sandbox id. A sandbox whose namespace is gone is skipped."""
        await self._run(views)
        self._writer.keep(views)

    async def _run(self, views: Mapping[str, View]) -> None:
        self._failed &= views.keys()
        for sandbox_id in self._running.keys() - views.keys():
            await self._running.pop(sandbox_id).close()
        for sandbox_id, view in views.items():
            if (resolver := self._running.get(sandbox_id)) is not None:
                resolver.set_view(view)
                continue
            try:
                sockets = await self._open_sockets(sandbox_id, listen)
            except OSError as error:
                if sandbox_id not in self._failed:
                    log.warning("failed to start a DNS resolver", task=sandbox_id, error=str(error))
                self._failed.add(sandbox_id)
                continue
            resolver = self._running[sandbox_id] = _Resolver(sockets, view, self._upstream)
            await resolver.start()

    async def close(self) -> None:
        """Stop all DNS servers, and finish writing their records to disk."""
        await self._run({})
        await self._writer.close()


class _Resolver:
    """The DNS server of one sandbox."""

    def __init__(self, sockets: Sockets, view: View, upstream: UpstreamResolvers) -> None:
        self._udp, self._tcp = sockets
        self._view = view
        self._upstream = upstream
        self._rng = random.Random()  # noqa: S311 - it shuffles addresses
        self._cache: dict[bytes, bytes] = {}
        self._jobs: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._connections = 0
        self._pause: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._udp, self._readable)
        self._server = await asyncio.start_server(self._connection, sock=self._tcp)

    async def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._udp)
        if self._pause is not None:
            self._pause.cancel()
        if self._server is not None:
            self._server.close()
        await cancel_and_wait(*self._jobs)
        self._udp.close()

    def set_view(self, view: View) -> None:
        if view != self._view:
            self._view = view
            self._cache.clear()

    def _readable(self) -> None:
        for _ in range(_BURST):
            try:
                query, client = self._udp.recvfrom(_MAX_QUERY_BYTES)
            except BlockingIOError:
                return
            except OSError:
                continue  # ICMP error from a client that closed its socket
            try:
                self._send(self._answer(query), client)
            except ForwardQuery:
                if len(self._jobs) < _MAX_FORWARDED:
                    self._spawn(self._forward(query, client))
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._udp)
        self._pause = loop.call_later(_PAUSE_S, loop.add_reader, self._udp, self._readable)

    def _answer(self, query: bytes) -> bytes:
        """Answer a UDP query, from the cache if possible: most queries repeat with only a new id."""
        known = self._cache.get(query[2:])
        if known is not None:
            return query[:2] + known
        response = answer(query, self._view, self._rng)
        if response and response[6:8] <= b"\0\1" and len(self._cache) < _MAX_CACHED:
            # several addresses are not cached, so that they are shuffled
            self._cache[query[2:]] = response[2:]
        return response

    def _send(self, response: bytes, client: tuple[str, int]) -> None:
        if response:
            with suppress(OSError):
                self._udp.sendto(response, client)

    async def _forward(self, query: bytes, client: tuple[str, int]) -> None:
        self._send(
            await self._upstream.ask(query, self._view.resolvers, tcp=False) or server_failure(query), client
        )

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        job = asyncio.create_task(work)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)

    async def _connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._jobs.add(task)
        self._connections += 1
        try:
            while self._connections <= _MAX_CONNECTIONS:
                async with asyncio.timeout(_IDLE_S):
                    query = await read_framed(reader)
                    writer.write(framed(await self._answer_by_tcp(query)))
                    await writer.drain()
        except (OSError, EOFError, TimeoutError, asyncio.CancelledError):
            pass  # the client is done, or the resolver is closing
        finally:
            self._connections -= 1
            self._jobs.discard(task)
            writer.close()

    async def _answer_by_tcp(self, query: bytes) -> bytes:
        try:
            return answer(query, self._view, self._rng, tcp=True)
        except ForwardQuery:
            return await self._upstream.ask(query, self._view.resolvers, tcp=True) or server_failure(query)
