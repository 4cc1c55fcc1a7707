"""The servers of a sandbox's `--dns`. Those on its networks are asked from its namespace."""

import socket
from functools import partial

from swarmnet.core.network.dns.messages import HEADER_BYTES, Query
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.dns.servers import address_within
from swarmnet.worker.network.dns.inner_server import OverlayServer
from swarmnet.worker.network.dns.upstream import Done, Upstream


class ChosenServers:
    """Asks the `resolvers` of the sandbox that has the socket `anchor`."""

    def __init__(self, upstream: Upstream, anchor: socket.socket) -> None:
        self._upstream, self._anchor = upstream, anchor
        self._view: View | None = None
        self._servers: tuple[str | OverlayServer, ...] = ()
        self._on_overlay: set[OverlayServer] = set()
        """All that any view has had."""
        self._waiting: dict[tuple[bytes, bool], list[tuple[Query, Done]]] = {}

    def of(self, view: View) -> tuple[str | OverlayServer, ...]:
        """Return the servers that the sandbox may ask, in order."""
        if view is not self._view:
            subnets = [subnet for zone in view.zones for subnet in zone.subnets]
            servers: list[str | OverlayServer] = []
            for each in view.resolvers:
                if address := address_within(each, subnets):
                    servers.append(server := OverlayServer(self._anchor, address))
                    self._on_overlay.add(server)
                elif view.forwards:
                    servers.append(each)
            self._view, self._servers = view, tuple(servers)
        return self._servers

    def ask(self, query: Query, view: View, done: Done) -> None:
        """Call `done` once. Equal queries share an exchange, which ends a loop through a task's server."""
        servers, raw, name_end = self.of(view), query.raw, query.end - 4
        if not self._on_overlay:
            self._upstream.ask(query, servers, done)
            return
        key = raw[2:HEADER_BYTES] + raw[HEADER_BYTES:name_end].lower() + raw[name_end:], query.tcp
        waiting = self._waiting.setdefault(key, [])
        waiting.append((query, done))
        if len(waiting) == 1:
            self._upstream.ask(query, servers, partial(self._share, key))

    def close(self) -> None:
        for each in self._on_overlay:
            self._upstream.forget(each)

    def _share(self, key: tuple[bytes, bool], response: bytes, is_from_overlay: bool) -> None:
        for query, done in self._waiting.pop(key):
            if response and response[5]:  # each client expects its own spelling of the name
                question = query.raw[HEADER_BYTES : query.end]
                response = response[:HEADER_BYTES] + question + response[query.end :]
            done(response, is_from_overlay)
