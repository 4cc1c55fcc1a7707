"""The cleanup of one sandbox's conntrack entries after its backends have changed.

The data path only notes what changed. The scanner then asks the sandbox's `Usage` whether it is concerned,
and walks the host's table only if the entries cannot be named. So a deletion can come late, and each is
judged by the balancer of that moment, under the sandbox's lock: it never hits an address's next holder.
"""

import socket
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import (
    Balancer,
    Change,
    Flow,
    MeshPort,
    RetiredBackend,
    Route,
    backends_of,
    stale_flow_test,
    stale_route_test,
)
from swarmnet.core.network.endpoints import mac_of
from swarmnet.worker.network.firewall.namespace_tables import Ruleset
from swarmnet.worker.network.nat.connected import may_be_connected
from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink.netlink import AF_INET, AF_INET6
from swarmnet.worker.network.netlink.scanner import Scanner, Urgency

_TCP, _UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
_MAX_LEARNED: Final = 16384
"""A quarter of what a set holds. A sandbox with more destinations is walked at each change."""


class Usage(Protocol):
    """A record of what a sandbox's flows lead to. Its methods need the sandbox's lock, and raise OSError."""

    def routes(self) -> set[Route] | None:
        """Return the routes that translated flows have taken, or None if the record is incomplete."""

    def flows(self) -> list[Flow]:
        """Return some of the translated UDP flows."""

    def has_unlisted(self, destinations: Collection[str]) -> bool:
        """Report whether a UDP flow that `flows` omits may end at one of these addresses."""

    def forget(self, routes: Collection[Route]) -> None:
        """Drop routes that no flow takes any more."""

    def clear(self) -> bool:
        """Empty an incomplete record. Return False if it cannot be completed."""

    def complete(self, routes: Iterable[Route], unlisted: Iterable[str]) -> None:
        """Add what the flows from before `clear` lead to."""


@dataclass(frozen=True, slots=True, eq=False)
class _UdpChanges:
    """What the changes since the last cleanup did, beyond the withdrawals that the balancer itself shows."""

    newly_served: frozenset[str] = frozenset()
    """The virtual IPs that got their first backend. Flows from before are not translated."""
    former_ports: tuple[MeshPort, ...] | None = None
    """The UDP ports of the mesh as they were, or None if none has changed."""

    def then(self, change: Change) -> _UdpChanges:
        ports = self.former_ports
        if change.affects_udp_ports:
            ports = tuple(dict.fromkeys((*(ports or ()), *change.removed.ports)))
        return _UdpChanges(self.newly_served | change.newly_served, ports)


class StaleFlows:
    """The public methods run on the data path's thread, with the lock of `ruleset`. The others are jobs."""

    def __init__(self, ruleset: Ruleset, usage: Usage, scanner: Scanner, *, is_new: bool) -> None:
        self._ruleset, self._lock, self._usage, self._scanner = ruleset, ruleset.lock, usage, scanner
        self._balancer = Balancer()
        self._udp: _UdpChanges | None = None
        """None while no UDP flow can be stale."""
        self._copied: dict[Route, float] = {}
        """The routes whose late replies are still translated, and until when."""
        self._returned: set[str] | None = None
        """The backends that were added during the running walk. Their flows may be behind it."""
        self._withdrawn: set[str] = set()
        """The former backends to which TCP connections may still lead."""
        self._ended: set[str] = set()
        """Those of them whose endpoints no longer exist."""
        self._retired: set[str] = set()
        """Those that are known not to return."""
        self._abrupt: set[RetiredBackend] = set()
        """The retirements that clients may be waiting to hear of."""
        self._has_unread_past = not is_new
        self._is_closed = False

    def changed(self, balancer: Balancer, change: Change) -> None:
        """Note a change that the kernel already has."""
        self._balancer = balancer
        self._withdrawn |= change.withdrawn
        for each in (self._withdrawn, self._ended, self._retired):
            each.difference_update(change.gained if each else ())
        if self._returned is not None:
            self._returned |= change.gained
        if change.leaves_stale_flows or self._has_unread_past:
            self._udp = (self._udp or _UdpChanges()).then(change)
            self._scanner.submit(Urgency.LOOKUP, self._look_up_udp)

    def retire(self, backends: Sequence[RetiredBackend]) -> None:
        """Delete the TCP entries of `backends`, including the established ones.

        Only an abrupt end is urgent. Others wait for `tidy`.
        """
        self._retired |= self._withdrawn & {e for each in backends for e in each.addresses}
        if abrupt := {each for each in backends if each.is_abrupt}:
            self._abrupt |= abrupt
            self._scanner.submit(Urgency.LOOKUP, self._look_up_tcp)

    def tidy(self, existing_macs: Collection[str]) -> None:
        """Delete the closing TCP entries of backends that no longer exist, and retry what has failed."""
        # A MAC stands for both addresses of an endpoint.
        self._ended = {e for e in self._withdrawn if e in self._retired or mac_of(e) not in existing_macs}
        if self._udp is not None:
            self._scanner.submit(Urgency.LOOKUP, self._look_up_udp)
        if self._ended or self._abrupt:
            self._scanner.submit(Urgency.LOOKUP, self._look_up_tcp)

    @property
    def has_work(self) -> bool:
        return bool(self._udp or self._withdrawn or self._abrupt)

    def close(self) -> None:
        """Make the remaining jobs do nothing."""
        self._is_closed = True

    def _is_open(self) -> bool:
        return not self._is_closed

    # UDP

    def _look_up_udp(self) -> None:
        """Delete the stale flows that the record lists, or leave them all to a walk."""
        with self._lock:
            if not self._is_open() or (changes := self._udp) is None:
                return
            if (routes := self._routes()) is None:
                self._scanner.submit(Urgency.TRAFFIC, self._learn)
                return
            stale = self._stale(routes)
            if self._needs_walk(changes, stale):
                self._scanner.submit(Urgency.TRAFFIC, self._walk_udp)
                return
            if stale:
                listed = (each for each in self._usage.flows() if each.route in stale)
                self._delete_udp(conntrack.find_udp(self._ruleset.netlink, listed))
                self._usage.forget(stale)
            self._udp = None

    def _needs_walk(self, changes: _UdpChanges, stale: set[Route]) -> bool:
        if changes.former_ports is not None or (stale and self._balancer.ports):
            return True  # the record lacks the mesh's ports
        self._copied = {each: until for each, until in self._copied.items() if until > time.monotonic()}
        if len(self._stale(self._copied)) < len(self._copied):
            return True  # a backend is back, and the copy would cost the client its source port
        return self._usage.has_unlisted(changes.newly_served | {each.backend for each in stale})

    def _walk_udp(self) -> None:
        with self._lock:
            if not self._is_open() or (changes := self._udp) is None:
                return
            routes, self._returned = self._routes(), set()
            stale = self._stale(routes or ())
            involved = backends_of(self._balancer) | {each.backend for each in stale}
            has_ipv6 = routes is None or any(":" in each for each in involved)
            families = (AF_INET, AF_INET6) if has_ipv6 else (AF_INET,)
            is_stale = self._flow_test()
        with self._ruleset.entered():
            for batch in conntrack.udp_entries(is_stale, families=families, with_copies=True):
                with self._lock:
                    if not self._is_open():
                        return
                    self._delete_udp(batch)
        with self._lock:
            self._forget(stale)
            if self._udp is changes:
                self._udp = None

    def _delete_udp(self, entries: Sequence[conntrack.UdpEntry]) -> None:
        copied = conntrack.delete_udp(self._ruleset.netlink, entries, self._flow_test(), keep_replies=True)
        self._copied |= dict.fromkeys((e.route for e in copied), time.monotonic() + conntrack.LATE_REPLY_S)

    def _flow_test(self) -> conntrack.FlowTest:
        ports = self._udp.former_ports if self._udp is not None else None
        return stale_flow_test(self._balancer, Balancer(ports=ports or ()))

    def _stale(self, routes: Iterable[Route]) -> set[Route]:
        udp = {each for each in routes if each.protocol == _UDP}
        return set(filter(stale_route_test(self._balancer), udp)) if udp else udp

    # TCP

    def _look_up_tcp(self) -> None:
        """Ask for a walk if this sandbox has connected to a backend that has ended."""
        with self._lock:
            if not self._is_open():
                return
            routes = self._routes()
            used = None if routes is None else {each.backend for each in routes if each.protocol == _TCP}
            if used is not None:
                self._abrupt = {each for each in self._abrupt if not used.isdisjoint(each.addresses)}
                self._drop(self._ended - used)
            if self._abrupt:
                self._scanner.submit(Urgency.TRAFFIC, self._reset)
            if self._ended:
                self._scanner.submit(Urgency.TIDYING, self._walk_tcp)

    def _reset(self) -> None:
        """Walk at once if a connection may be open to a backend that has ended abruptly."""
        with self._lock:
            if not self._is_open() or not (abrupt := set(self._abrupt)):
                return
            forwards = bool(self._balancer.ports) and any(each.is_published for each in abrupt)
            # A previous worker may have withdrawn them, and another endpoint may have them by now.
            gone = {address for each in abrupt for address in each.addresses} - backends_of(self._balancer)
            for each in (self._withdrawn, self._ended, self._retired):
                each.update(gone)
        with self._ruleset.entered():
            is_urgent = forwards or may_be_connected({e for each in abrupt for e in each.virtuals})
        if is_urgent:
            self._walk_tcp()
        with self._lock:
            self._abrupt -= abrupt

    def _walk_tcp(self) -> None:
        with self._lock:
            if not self._is_open() or not (ended := self._ended - backends_of(self._balancer)):
                return
            retired, self._returned = ended & self._retired, set()
        connected = set[str]()
        with self._ruleset.entered():
            for batch in conntrack.tcp_entries(ended):
                with self._lock:
                    if not self._is_open():
                        return
                    conntrack.delete_tcp(self._ruleset.netlink, filter(self._is_dead, batch))
                    connected.update(each.backend for each in batch if not self._is_dead(each))
        with self._lock:
            if self._is_open():
                done = ended - self._returned - (self._retired - retired)  # or retired behind the walk
                unused = done - connected
                self._forget({e for e in self._routes() or () if e.protocol == _TCP and e.backend in unused})
                self._drop(done)

    def _is_dead(self, entry: conntrack.TcpEntry) -> bool:
        """Report whether an entry must go. An established one stays while its backend may return."""
        return entry.backend in (self._retired if entry.is_established else self._ended)

    def _drop(self, backends: set[str]) -> None:
        for each in (self._withdrawn, self._ended, self._retired):
            each.difference_update(backends)

    # The record

    def _routes(self) -> set[Route] | None:
        """Return the record's routes. The first reading shows what a previous worker has withdrawn."""
        routes = self._usage.routes()
        if routes is not None and self._has_unread_past:
            self._has_unread_past = False
            if connected := [each for each in routes if each.protocol == _TCP]:
                virtuals = {each.address for each in self._balancer.virtuals}
                own = {e.backend for e in connected if self._balancer.ports or e.frontend in virtuals}
                self._withdrawn |= own - backends_of(self._balancer)
        return routes

    def _forget(self, routes: set[Route]) -> None:
        """End a walk that has deleted the entries of these routes."""
        returned, self._returned = self._returned or set(), None
        if self._is_open():
            self._usage.forget({each for each in routes if each.backend not in returned})

    def _learn(self) -> None:
        """Complete the record from the table, after an upgrade, an overflow or damage to the rules."""
        with self._lock:
            if not self._is_open():
                return
            is_complete = self._usage.routes() is not None
            can_learn = not is_complete and self._usage.clear()
        if can_learn and (found := self._read_usage()) is not None:
            with self._lock:
                if self._is_open():
                    self._usage.complete(*found)
            is_complete = True
        if is_complete:
            self._look_up_udp()
        else:
            self._walk_udp()

    def _read_usage(self) -> tuple[set[Route], set[str]] | None:
        """Return the routes and the last destinations of UDP flows, or None if there are too many."""
        routes, unlisted = set[Route](), set[str]()
        with self._ruleset.entered():
            for route in conntrack.routes():
                if route.backend == RESOLVER_ADDRESS:
                    continue
                if route.frontend != route.backend:
                    routes.add(route)
                if route.protocol == _UDP:
                    unlisted.add(route.backend)
                if max(len(routes), len(unlisted)) > _MAX_LEARNED:
                    return None
        return routes, unlisted
