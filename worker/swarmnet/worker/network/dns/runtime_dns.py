"""Discovery of the DNS server that another runtime gives its container.

A client takes the first "no such name" as final, so one server must know all names. The worker therefore
captures the queries for the runtime's server, and passes on those that it cannot answer. No plugin is told
about that server, and it may appear at any time:

    Docker   listens inside the container, on random ports of 127.0.0.11
    Podman   runs aardvark-dns on the host's address of each bridge
"""

import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from functools import lru_cache, partial
from ipaddress import ip_address, ip_interface
from pathlib import Path
from threading import Lock
from time import monotonic, thread_time
from typing import Final, TypeAlias

import structlog

from swarmnet.core.limits import RESOLVER_ADDRESS, RESOLVER_PORT
from swarmnet.core.network.datapath.balancing import Flow
from swarmnet.core.network.datapath.desired import FOREIGN_EGRESS
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.firewall import dns_capture
from swarmnet.core.network.firewall.dns_capture import Captured
from swarmnet.worker.network.dns.inner_server import InnerServer, beside, marked_socket
from swarmnet.worker.network.dns.poller import Poller
from swarmnet.worker.network.firewall.namespace_tables import FixedTable, Ruleset
from swarmnet.worker.network.nat import dns_redirect
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.conntrack import delete_udp_flows
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink, family_of
from swarmnet.worker.network.netlink.scanner import Scanner, Urgency

log = structlog.get_logger()

Capture: TypeAlias = Callable[[str, Captured], None]
"""Calls `set_capture` for the sandbox with that id, and waits for it."""
_ROUTE_EVENTS: Final = 0x40 | 0x400
"""RTMGRP_IPV4_ROUTE and RTMGRP_IPV6_ROUTE. An address brings a route once its link is up."""
_RENEW_S = 5.0
_REPLY_S: Final = 0.5
"""The time that the runtime's server gets to answer the queries from before a capture."""
_STARTUP_S: Final = 10.0
"""The time after a route change in which the runtime may still be starting its server."""
_STARTUP_CACHE_S: Final = 0.02
_REST_FACTOR: Final = 4
"""Bounds the share of the thread that a container takes by changing its routes."""
_MAX_GATEWAYS: Final = 16
_MAX_TABLE_BYTES: Final = 1 << 20
_FIRST_UNPRIVILEGED_PORT: Final = 1024


class RuntimeDns:
    """Follows the runtime's DNS server in the namespace of the socket `anchor`.

    `server` runs on the DNS thread. The other methods can block, and run on `poller`'s.
    """

    def __init__(
        self,
        sandbox_id: str,
        anchor: socket.socket,
        view: View,
        poller: Poller,
        capture: Capture,
        *,
        scanner: Scanner,
    ) -> None:
        self._scanner, self._closing = scanner, Lock()
        self._set_capture = partial(capture, sandbox_id)
        self._id, self._anchor, self.zones, self.poller = sandbox_id, anchor, view.zones, poller
        self._is_docker = view.docker
        self._embedded: InnerServer | None = None
        self._gateways: list[str] = []
        self._settled_at = 0.0
        self._captured_until: dict[str, float] = {}
        self._captures, self._failed = Captured.NONE, False
        with beside(anchor):
            self._events = socket.socket(
                socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_ROUTE
            )
        self._events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        self._events.bind((0, _ROUTE_EVENTS))

    def server(self) -> InnerServer | None:
        """Return the runtime's server, if any. aardvark-dns gives the same names at each of its addresses."""
        if self._is_docker and not self._embedded and monotonic() < self._settled_at:
            with suppress(OSError):  # the container's first query can overtake the route event
                return self._find_embedded(self._anchor)
        return self._embedded or next((InnerServer(self._anchor, each) for each in self._listening()), None)

    def start(self, started: Future[None]) -> None:
        is_awaited = started.set_running_or_notify_cancel()
        try:
            self.poller.call_later(_RENEW_S, self._tick)
            self._on_routes()
        finally:
            if is_awaited:
                started.set_result(None)

    def close(self, *, detached: bool) -> None:
        """Stop following. A `detached` container's queries return to its runtime at once."""
        if detached and self._captures is not Captured.NONE:
            with suppress(OSError):
                self._set_capture(Captured.NONE)
        with self._closing:
            self.poller.close(self._events)

    def _on_routes(self) -> None:
        began = thread_time()
        self.poller.unwatch(self._events)
        for _ in range(16):  # more than the buffer holds
            with suppress(OSError):
                self._events.recv(1)
        self._settled_at = monotonic() + _STARTUP_S
        self._refresh()
        self.poller.call_later((thread_time() - began) * _REST_FACTOR, self._watch)

    def _watch(self) -> None:
        if self._events.fileno() >= 0:
            self.poller.watch(self._events, self._on_routes)

    def _tick(self) -> None:
        if self._events.fileno() >= 0:
            self.poller.call_later(_RENEW_S, self._tick)
            self._refresh()

    def _refresh(self) -> None:
        starting = monotonic() < self._settled_at
        try:
            # A restarted dockerd has new ports.
            if starting or self._captures is not Captured.NONE or self._failed:
                self._embedded = self._find_embedded(self._events)
            if self._embedded or self._is_docker:
                self._capture(Captured.DOCKER, [RESOLVER_ADDRESS])
            elif starting or self._failed:
                self._find_gateways()
                self._capture(Captured.PODMAN, self._gateways)
            else:
                self._capture(Captured.PODMAN, self._listening())
        except OSError as error:
            if not self._failed:
                log.warning("failed to share DNS with a container's runtime", task=self._id, error=str(error))
            self._failed = True
        else:
            self._failed = False

    def _find_embedded(self, own: socket.socket) -> InnerServer | None:
        """Return Docker's server, if it listens. `own` is a socket that only the calling thread closes."""
        known = self._embedded
        with beside(own):
            if not (port := _embedded_port("udp")):
                return None
            if known is not None and known.udp_port == port and known.tcp_port:
                return known
            return InnerServer(self._anchor, RESOLVER_ADDRESS, port, _embedded_port("tcp"))

    def _find_gateways(self) -> None:
        """Find the host's addresses on the container's other bridges, IPv4 first."""
        with beside(self._events), closing(Netlink(NETLINK_ROUTE)) as netlink:
            links = rt.list_links(netlink).values()
            veths = {each.index for each in links if each.kind == "veth" and each.name != FOREIGN_EGRESS}
            own = [ip_interface(each.address) for each in rt.list_addresses(netlink) if each.index in veths]
        gateways = []
        for each in [e for e in own if not any(zone.covers(e.ip) for zone in self.zones)][:_MAX_GATEWAYS]:
            with suppress(OSError), socket.socket(family_of(str(each.ip)), socket.SOCK_DGRAM) as probe:
                probe.connect((str(each.ip), 53))  # only a route lookup
                if (host := ip_address(probe.getsockname()[0])) in each.network and host != each.ip:
                    gateways.append(str(host))
        self._gateways = gateways

    def _listening(self) -> list[str]:
        """Return the gateways at which the host has a DNS server."""
        now = monotonic()
        period = now // (_STARTUP_CACHE_S if now < self._settled_at else _RENEW_S)
        try:
            return [each for each in self._gateways if each in _host_servers(period)]
        except OSError:  # out of descriptors
            return []

    def _capture(self, captured: Captured, addresses: Sequence[str]) -> None:
        for address in addresses:
            with beside(self._events):
                if not (self._captures is captured and _renew(address)):
                    self._set_capture(captured)
                    self._captures = captured
                    _renew(address)
            # Docker's queries are captured before conntrack, so none can keep an earlier translation.
            if captured is Captured.PODMAN and monotonic() >= self._captured_until.get(address, 0):
                self.poller.call_later(_REPLY_S, partial(self._recapture_flows, address))
            self._captured_until[address] = monotonic() + dns_capture.CAPTURE_S - _REPLY_S

    def _recapture_flows(self, address: str) -> None:
        """Delete the UDP flows that began without the capture, and would keep bypassing the worker."""

        def is_bypass(flow: Flow) -> bool:
            is_clients = flow.source_port < RESOLVER_PORT  # the worker's own queries use higher ports
            return is_clients and flow.destination == address and flow.target != RESOLVER_PORT

        def delete() -> None:
            with suppress(OSError), ExitStack() as stack:
                with self._closing:
                    stack.enter_context(beside(self._events))
                delete_udp_flows(is_bypass, [53], keep_replies=True)

        self._scanner.submit(Urgency.TRAFFIC, delete)


def set_capture(ruleset: Ruleset, captured: Captured) -> None:
    """Install or repair the table that captures a container's queries, or remove it. Raise OSError."""
    fallback = () if captured is Captured.PODMAN else dns_capture.UNTRACKED_QUERIES
    table = FixedTable(
        "DNS capture", dns_capture.capture_rules(captured), is_required=False, fallback=fallback
    )
    if captured is Captured.NONE:
        ruleset.remove(table)
        return
    if table in ruleset.fixed_tables():
        ruleset.repair()
    else:
        ruleset.put(table)
        if error := ruleset.error_of(table.kind):
            ruleset.disown(table.kind)  # the caller tries again
            raise OSError(error)
    if ruleset.uses_fallback(table.kind):  # untracked queries also skip the worker's own NAT
        with ruleset.entered():
            dns_redirect.install(adopted=True)


def _renew(address: str) -> bool:
    """Renew the capture of queries for an address. Return False if nftables lacks the rules."""
    with marked_socket(address, socket.SOCK_DGRAM) as sock:
        try:
            sock.sendto(b"", (address, dns_capture.RENEWAL_PORT))
        except OSError:  # the rules dropped it, or there is no route yet
            return True
    return False


def _embedded_port(protocol: str) -> int:
    """Return the port of Docker's resolver in the calling thread's namespace, or 0."""
    ports = (port for address, port in _listeners(protocol) if address == RESOLVER_ADDRESS)
    return next((each for each in ports if each not in (53, RESOLVER_PORT)), 0)


@lru_cache(2)
def _host_servers(_period: float) -> set[str]:
    """Return the addresses that may have a DNS server. Podman's dns_bind_port moves it behind a redirect."""
    bound = (*_listeners("udp"), *_listeners("udp6"))
    return {address for address, port in bound if port == 53 or port >= _FIRST_UNPRIVILEGED_PORT}


def _listeners(table: str) -> Iterator[tuple[str, int]]:
    """Yield the address and port of each of root's sockets without a peer in a table of /proc/net."""
    with suppress(FileNotFoundError), Path("/proc/thread-self/net", table).open() as file:
        for line in file.readlines(_MAX_TABLE_BYTES)[1:]:
            _, local, remote, *_, user = line.split()[:8]
            if remote.endswith(":0000") and user == "0":
                address, port = local.split(":")
                words = struct.unpack(f"!{len(address) // 8}I", bytes.fromhex(address))
                yield str(ip_address(struct.pack(f"={len(words)}I", *words))), int(port, 16)
