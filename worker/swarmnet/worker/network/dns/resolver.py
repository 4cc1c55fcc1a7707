"""The DNS server at 127.0.0.11 in each sandbox, which answers swarm names and forwards other queries.

The data path's thread opens the sockets in the namespace. One DNS thread serves all of them, so queries and
the worker's event loop do not wait for each other.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.dns.names import View
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.worker.network.dns.early_answers import Sockets
from swarmnet.worker.network.dns.forwarder import Admit
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.poller import Poller
from swarmnet.worker.network.dns.runtime_dns import Capture, RuntimeDns
from swarmnet.worker.network.dns.saved_views import SavedViews, load
from swarmnet.worker.network.dns.server import LIMITS, Server
from swarmnet.worker.network.dns.upstream import Upstream
from swarmnet.worker.network.netlink.scanner import Scanner

log = structlog.get_logger()

OpenSockets: TypeAlias = Callable[[str, Callable[[], Sockets]], Awaitable[Sockets]]
"""Calls a function in the namespace of the sandbox with that id. Raises OSError if there is none."""
_Versioned: TypeAlias = dict[str, tuple[View, list[int]]]
"""Each sandbox's view, with the versions of its zones."""

_BACKLOG: Final = 1024
_BUFFER_BYTES: Final = 1536 * 1024
"""Room for a burst of about 3,500 queries. The default holds 256."""
_SO_RCVBUFFORCE: Final = 33


def listen() -> Sockets:
    """Open the DNS sockets in the calling thread's network namespace."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for each in (udp, tcp):
            each.bind((RESOLVER_ADDRESS, RESOLVER_PORT))
        tcp.listen(_BACKLOG)
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp


class Resolvers:
    """Runs a DNS server in each sandbox, and saves their DNS records in `views_file` for the next process."""

    def __init__(
        self,
        open_sockets: OpenSockets,
        files: HostFiles,
        views_file: Path,
        admit: Admit,
        capture: Capture,
    ) -> None:
        self._admit, self._capture = admit, capture
        self._open_sockets, self._files, self._path = open_sockets, files, views_file
        self._saved = SavedViews(views_file)
        self._writer = BackgroundWriter[_Versioned](self._save, {})
        self._upstream: Upstream | None = None
        self._watcher: Poller | None = None
        """The thread that follows the DNS servers of other runtimes."""
        self._scanner: Scanner | None = None
        self._servers: dict[str, Server] = {}
        self._served: _Versioned = {}
        self._failed: set[str] = set()
        """Sandboxes whose sockets could not be opened, for example because another one shares the namespace.
        """
        self.limit_hits = Counter(dict.fromkeys(LIMITS, 0))

    async def resume(self) -> None:
        """Serve the DNS records that the previous worker process saved, until `serve` provides newer ones."""
        await self._run(await asyncio.to_thread(load, self._path))
        self._writer = BackgroundWriter[_Versioned](self._save, self._served)

    async def serve(self, views: Mapping[str, View]) -> None:
        """Serve exactly these views, keyed by sandbox id. Call it again after updating one of their zones.

        A sandbox whose namespace is gone is skipped.
        """
        await self._run(views)
        self._writer.keep(self._served)

    async def close(self) -> None:
        """Stop all DNS servers, and finish writing their records to disk."""
        await self._run({}, closing=True)
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher.stop()
        scanner, self._scanner = self._scanner, None
        if scanner is not None:
            await asyncio.to_thread(scanner.close)
        upstream, self._upstream = self._upstream, None
        if upstream is not None:
            upstream.poller.submit(upstream.close)
            upstream.poller.stop()
        await self._writer.close()

    async def _run(self, views: Mapping[str, View], *, closing: bool = False) -> None:
        self._failed &= views.keys()
        for sandbox_id in self._servers.keys() - views.keys():
            gone = self._servers.pop(sandbox_id)
            gone.poller.submit(gone.close)
            if runtime := gone.forwarder.runtime:
                runtime.poller.submit(partial(runtime.close, detached=not closing))
        served = {id_: (view, [zone.version for zone in view.zones]) for id_, view in views.items()}
        for sandbox_id, server in self._servers.items():
            if served[sandbox_id] != self._served[sandbox_id]:
                server.set_view(views[sandbox_id])
                if runtime := server.forwarder.runtime:
                    runtime.zones = views[sandbox_id].zones
        self._served = served
        for sandbox_id in [each for each in views if not self._is_started(each, views[each])]:
            try:
                await self._start(sandbox_id, views[sandbox_id])
            except OSError as error:
                if sandbox_id not in self._failed:
                    log.warning("failed to start a DNS resolver", task=sandbox_id, error=str(error))
                self._failed.add(sandbox_id)

    def _is_started(self, sandbox_id: str, view: View) -> bool:
        server = self._servers.get(sandbox_id)
        return server is not None and (not view.foreign or server.forwarder.runtime is not None)

    async def _start(self, sandbox_id: str, view: View) -> None:
        """Start a sandbox's server, or only its runtime's DNS if the server runs without it."""
        if is_new := sandbox_id not in self._servers:
            self._add_server(sandbox_id, await self._open_sockets(sandbox_id, listen), view)
        server = self._servers[sandbox_id]
        try:
            if view.foreign:  # first, because queries for the runtime's names may be waiting
                self._watcher, self._scanner = self._watcher or Poller(), self._scanner or Scanner()
                runtime = RuntimeDns(
                    sandbox_id, server.udp, view, self._watcher, self._capture, scanner=self._scanner
                )
                server.forwarder.runtime = runtime
                self._watcher.submit(partial(runtime.start, started := Future[None]()))
                await asyncio.wrap_future(started)
        finally:
            if is_new:
                server.poller.submit(server.start)

    def _add_server(self, sandbox_id: str, sockets: Sockets, view: View) -> None:
        try:
            sockets[0].setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        except PermissionError:  # in a user namespace, net.core.rmem_max applies
            sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        self._upstream = self._upstream or Upstream(Poller(watched=True))
        self._servers[sandbox_id] = Server(
            sandbox_id,
            sockets,
            view,
            self._upstream,
            self._files,
            limit_hits=self.limit_hits,
            admit=self._admit,
        )

    def _save(self, served: _Versioned) -> None:
        self._saved.save({id_: view for id_, (view, _) in served.items()})
