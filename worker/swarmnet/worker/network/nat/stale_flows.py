"""The cleanup of one sandbox's conntrack entries after its backends have changed.

The data path only notes changes in the ledger. The scanner then asks the sandbox's `Usage` whether it is
concerned, and walks the host's table only if the entries cannot be named. So a deletion can come late, and
each is judged by the ledger of that moment, under the sandbox's lock: it never hits an address's next holder.
"""

import socket
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Final, Protocol

from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.network.datapath.balancing import (
    Balancer,
    Change,
    Flow,
    RetiredBackend,
    Route,
    backends_of,
)
from swarmnet.core.network.nat.flow_ledger import SandboxLedger, State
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


class StaleFlows:
    """The public methods run on the data path's thread, with the lock of `ruleset`. The others are jobs."""

    def __init__(self, ruleset: Ruleset, usage: Usage, scanner: Scanner, *, is_new: bool) -> None:
        self._ruleset, self._lock, self._usage, self._scanner = ruleset, ruleset.lock, usage, scanner
        self.ledger = SandboxLedger(has_past=not is_new)
        self._copied: dict[Route, float] = {}
        """The routes whose late replies are still translated, and until when."""
        self._is_closed = False

    def changed(self, balancer: Balancer, change: Change) -> None:
        """Note a change that the kernel already has."""
        self.ledger.change(balancer, change)
        self.move_udp()

    def move_udp(self) -> None:
        if self.ledger.udp.records:
            self._scanner.submit(Urgency.LOOKUP, self._look_up_udp)

    def retire(self, backends: Sequence[RetiredBackend]) -> None:
        """Delete the TCP entries of `backends`. Only an abrupt end is urgent, and others wait for `tidy`."""
        self.ledger.retire(backends)
        if any(each.is_abrupt for each in backends):
            self._scanner.submit(Urgency.LOOKUP, self._look_up_tcp)

    def tidy(self, existing_macs: Collection[str]) -> None:
        """Delete the closing TCP entries of backends that no longer exist, and retry what has failed."""
        self.ledger.follow_endpoints(existing_macs)
        self.move_udp()
        if self.ledger.gone():
            self._scanner.submit(Urgency.LOOKUP, self._look_up_tcp)

    @property
    def has_work(self) -> bool:
        return bool(self.ledger.udp.records or self.ledger.tcp.records)

    def close(self) -> None:
        """Make the remaining jobs do nothing."""
        self.ledger, self._is_closed = SandboxLedger(has_past=False), True

    # UDP

    def _look_up_udp(self) -> None:
        """Delete the stale flows that the record lists, or leave them all to a walk."""
        with self._lock:
            if not (job := self.ledger.udp.begin(self.ledger.udp.records)).keys:
                return
            if (routes := self._routes(_UDP)) is None:
                self._scanner.submit(Urgency.TRAFFIC, self._learn)
                return
            stale = self.ledger.stale_routes(routes)
            ends = {each.backend for each in stale}.union(*(each.newly_served for each in job.keys))
            self._copied = {each: until for each, until in self._copied.items() if until > time.monotonic()}
            if self.ledger.needs_walk(stale, self._copied) or self._usage.has_unlisted(ends):
                self._scanner.submit(Urgency.TRAFFIC, self._walk_udp)
                return
            if stale:
                listed = (each for each in self._usage.flows() if each.route in stale)
                self._delete_udp(conntrack.find_udp(self._ruleset.netlink, listed))
                self._usage.forget(stale)
            self.ledger.udp.finish(job)

    def _walk_udp(self) -> None:
        with self._lock:
            if not (job := self.ledger.udp.begin(self.ledger.udp.records)).keys:
                return
            routes = self._routes(_UDP)
            stale, is_stale = self.ledger.stale_routes(routes or ()), self.ledger.flow_test()
            involved = backends_of(self.ledger.balancer) | {each.backend for each in stale}
        has_ipv6 = routes is None or any(":" in each for each in involved)
        families = (AF_INET, AF_INET6) if has_ipv6 else (AF_INET,)
        with self._ruleset.entered():
            for batch in conntrack.udp_entries(is_stale, families=families, with_copies=True):
                with self._lock:
                    if self._is_closed:
                        return
                    self._delete_udp(batch)
        with self._lock:
            if not self._is_closed:
                self._usage.forget(self.ledger.finish_udp(job, stale))

    def _delete_udp(self, entries: Sequence[conntrack.UdpEntry]) -> None:
        is_stale = self.ledger.flow_test()
        copied = conntrack.delete_udp(self._ruleset.netlink, entries, is_stale, keep_replies=True)
        self._copied |= dict.fromkeys((e.route for e in copied), time.monotonic() + conntrack.LATE_REPLY_S)

    # TCP

    def _look_up_tcp(self) -> None:
        """Ask for a walk if this sandbox has connected to a backend that has ended."""
        with self._lock:
            if not self._is_closed and (routes := self._routes(_TCP)) is not None:
                self.ledger.tcp.drop(self.ledger.gone() - {each.backend for each in routes})
            if self.ledger.tcp.having(State.LOST):
                self._scanner.submit(Urgency.TRAFFIC, self._reset)
            if self.ledger.tcp.having(State.ENDED, State.RETIRED):
                self._scanner.submit(Urgency.TIDYING, self._walk_tcp)

    def _reset(self) -> None:
        """Walk at once if a connection may be open to a lost backend, and else leave it to `tidy`."""
        with self._lock:
            tcp = self.ledger.tcp
            if not (job := tcp.begin(tcp.having(State.LOST))).keys:
                return
            losses = [each.loss for each in tcp.records.values() if each.loss]
            forwards = bool(self.ledger.balancer.ports) and any(each.is_published for each in losses)
        with self._ruleset.entered():
            is_urgent = forwards or may_be_connected({e for each in losses for e in each.virtuals})
        if is_urgent:
            self._walk_tcp()
        with self._lock:
            tcp.note(tcp.finish(job), State.RETIRED)

    def _walk_tcp(self) -> None:
        with self._lock:
            if not (job := self.ledger.begin_tcp()).keys:
                return

        def is_dead(entry: conntrack.TcpEntry) -> bool:
            return self.ledger.is_dead(job, entry.backend, is_established=entry.is_established)

        connected = set[str]()
        with self._ruleset.entered():
            for batch in conntrack.tcp_entries(job.keys):
                with self._lock:
                    if self._is_closed:
                        return
                    conntrack.delete_tcp(self._ruleset.netlink, filter(is_dead, batch))
                    connected.update(each.backend for each in batch if not is_dead(each))
        with self._lock:
            if unused := self.ledger.tcp.finish(job) - connected:
                self._usage.forget({each for each in self._routes(_TCP) or () if each.backend in unused})

    # The record

    def _routes(self, protocol: int) -> set[Route] | None:
        """Return the record's routes. The first reading shows what a previous worker has withdrawn."""
        if (routes := self._usage.routes()) is None:
            return None
        if self.ledger.has_unread_past:
            self.ledger.inherit(each for each in routes if each.protocol == _TCP)
        return {each for each in routes if each.protocol == protocol}

    def _learn(self) -> None:
        """Complete the record from the table, after an upgrade, an overflow or damage to the rules."""
        with self._lock:
            if self._is_closed:
                return
            is_complete = self._usage.routes() is not None
            can_learn = not is_complete and self._usage.clear()
        if can_learn and (found := self._read_usage()) is not None:
            with self._lock:
                if not self._is_closed:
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
