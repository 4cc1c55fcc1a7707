"""Resolution of one sandbox's queries for names outside the swarm, by its runtime or upstream servers."""

import resource
import socket
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final, TypeAlias

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.dns.messages import (
    AAAA,
    NOERROR,
    NXDOMAIN,
    SERVFAIL,
    A,
    Query,
    address_records,
    addresses_in,
    alias_response,
    lacks_addresses,
    with_name,
    with_other_family,
)
from swarmnet.core.network.dns.names import View, is_domain_name
from swarmnet.worker.network.dns.chosen_servers import ChosenServers
from swarmnet.worker.network.dns.host_config import HostFiles
from swarmnet.worker.network.dns.inner_server import InnerServer
from swarmnet.worker.network.dns.runtime_dns import RuntimeDns
from swarmnet.worker.network.dns.upstream import TIMEOUT_S, Done, Upstream

Reply: TypeAlias = Callable[[bytes], None]
Admit: TypeAlias = Callable[[str, str, list[bytes]], Future[None] | None]
"""Tells a sandbox's egress policy a name and its packed addresses. Returns what the answer waits for."""

MAX_PENDING = 1024
MAX_QUEUED = 2048
_TRUNCATED: Final = 2
_MAX_ADMITTED: Final = 256
"""The most addresses of one answer that egress rules allow."""
_GUARANTEED_PENDING: Final = 16
"""The number of queries that a sandbox may have pending even when others have used up the node's share."""
_DESCRIPTOR_SHARE: Final = 4
"""The node has at most one pending query for this many file descriptors. Each needs one per server asked."""


class Forwarder:
    """Forwards one sandbox's queries, and queues those over its limit. `on_limit` gets a limit's name."""

    def __init__(
        self,
        upstream: Upstream,
        files: HostFiles,
        on_limit: Callable[[str], None],
        sandbox_id: str,
        admit: Admit,
        *,
        anchor: socket.socket,
    ) -> None:
        self._chosen = ChosenServers(upstream, anchor)
        self._id, self._admit = sandbox_id, admit
        self._upstream, self._files, self._on_limit = upstream, files, on_limit
        self._node_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _DESCRIPTOR_SHARE
        self.runtime: RuntimeDns | None = None
        self._pending = 0
        self._queue: deque[tuple[float, Query, View, Reply]] = deque()

    def forward(self, query: Query, view: View, reply: Reply) -> None:
        """Call `reply` once with the response to the query."""
        if not self._queue and self._has_room():
            self._start(query, view, reply)
        elif len(self._queue) < MAX_QUEUED:
            self._on_limit("pending")
            self._queue.append((time.monotonic() + TIMEOUT_S, query, view, reply))
        else:
            self._fail(query, reply, "queue")

    def close(self) -> None:
        self._queue.clear()
        self._chosen.close()

    def _has_room(self) -> bool:
        return self._pending < _GUARANTEED_PENDING or (
            self._pending < MAX_PENDING and len(self._upstream.exchanges) < self._node_limit
        )

    def _start_queued(self) -> None:
        while self._queue and self._has_room():
            deadline, query, view, reply = self._queue.popleft()
            if time.monotonic() < deadline:
                self._start(query, view, reply)
            else:
                self._fail(query, reply, "queue")

    def _start(self, query: Query, view: View, reply: Reply) -> None:
        self._pending += 1
        if self.runtime is not None and (server := self.runtime.server()) is not None:
            self._ask_runtime(server, query, view, reply)
        else:
            self._ask_upstream(query, view, reply)

    def _ask_runtime(self, server: InnerServer, query: Query, view: View, reply: Reply) -> None:
        """Ask the runtime's server, and then upstream: on an internal network, the first forwards nothing.

        Docker then reports a failure, but aardvark-dns denies the name.
        """
        may_deny = server.address == RESOLVER_ADDRESS or query.name.endswith(".dns.podman")

        def done(response: bytes, _is_from_overlay: bool = False) -> None:
            rcode = response[3] & 15 if response else SERVFAIL
            if rcode == NOERROR or (rcode == NXDOMAIN and may_deny):
                self._finish(query, reply, response, False)
            else:
                self._ask_upstream(query, view, reply)

        def done_by_udp(response: bytes, _is_from_overlay: bool) -> None:
            done(b"" if response and response[2] & _TRUNCATED else response)

        def done_by_tcp(response: bytes, _is_from_overlay: bool) -> None:
            if response:
                done(response)
            else:  # older versions of aardvark-dns serve only UDP
                self._upstream.ask(Query(query.raw, False), (server,), done_by_udp)

        self._upstream.ask(query, (server,), done_by_tcp if query.tcp else done)

    def _ask_upstream(self, query: Query, view: View, reply: Reply) -> None:
        config, name = self._files.read(time.monotonic()), query.name
        if not view.forwards and not self._chosen.of(view):
            self._deliver(query, reply, query.raw[:2] + query.error(NXDOMAIN))
        elif name in config.hosts and query.type in (A, AAAA) and not view.resolvers:
            records = address_records(query, tuple(config.hosts[name]))
            self._finish(query, reply, query.raw[:2] + next(query.responses(records)), False)
        elif "." in name or query.type not in (A, AAAA):
            self._ask(query, view, partial(self._finish, query, reply))
        else:
            names = (f"{name}.{domain.rstrip('.')}" for domain in view.search or config.search)
            self._search(query, list(filter(is_domain_name, names)), view, reply)

    def _ask(self, query: Query, view: View, done: Done) -> None:
        if view.resolvers:
            self._chosen.ask(query, view, done)
        else:
            self._upstream.ask(query, self._files.read(time.monotonic()).servers, done)

    def _search(self, query: Query, names: list[str], view: View, reply: Reply) -> None:
        """Try a single label in each search domain, and then as it is.

        Tasks have `ndots:0` so that no search domain hides a service. With that option musl never searches.
        A and AAAA queries end in the same domain, the first with an address of either family. Otherwise they
        could name two hosts, or one could end in NXDOMAIN, which fails musl's whole lookup.
        """
        if not names:
            self._ask(query, view, partial(self._finish, query, reply))
            return
        target = with_name(query, names[0])

        def done_with_other(other: Query, empty: bytes, response: bytes, _is_from_overlay: bool) -> None:
            if lacks_addresses(other, response):
                self._search(query, names[1:], view, reply)
            else:
                self._deliver(query, reply, empty)

        def done(response: bytes, is_from_overlay: bool) -> None:
            if response and response[3] & 15 != NOERROR:
                self._search(query, names[1:], view, reply)
                return
            aliased = response and response[:2] + alias_response(query, target, response)
            if lacks_addresses(target, response):
                self._ask(other := with_other_family(target), view, partial(done_with_other, other, aliased))
            else:
                self._finish(query, reply, aliased, is_from_overlay, target.name)

        self._ask(target, view, done)

    def _finish(
        self, query: Query, reply: Reply, response: bytes, is_from_overlay: bool, full_name: str = ""
    ) -> None:
        """Deliver a response once the sandbox's egress rules know its addresses.

        They never learn one from the overlay: the task may be that server, or forge its answer.
        """
        admitted = None
        if not is_from_overlay and (addresses := addresses_in(query, response)[:_MAX_ADMITTED]):
            if full_name:
                self._admit(self._id, full_name, addresses)
            admitted = self._admit(self._id, query.name, addresses)  # it also waits for earlier calls
        if admitted is None:
            self._deliver(query, reply, response)
        else:
            self._deliver_after(admitted, partial(self._deliver, query, reply, response))

    def _deliver_after(self, admitted: Future[None], deliver: Callable[[], None]) -> None:
        admitted.add_done_callback(lambda _: self._upstream.poller.submit(deliver))

    def _deliver(self, query: Query, reply: Reply, response: bytes) -> None:
        self._pending -= 1
        if self._queue:
            self._upstream.poller.call_later(0, self._start_queued)
        if response:
            reply(query.raw[:2] + response[2:])
        else:
            self._fail(query, reply, "upstream")

    def _fail(self, query: Query, reply: Reply, limit: str) -> None:
        self._on_limit(limit)
        reply(query.raw[:2] + query.error(SERVFAIL))
