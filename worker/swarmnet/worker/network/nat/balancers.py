"""Virtual addresses in tasks' namespaces, by whichever address translation the kernel has.

It holds a name, with the balancer's mark, by which a later process knows what is there. Its rules lead
questions at the resolver's usual port to where it listens: so a task may serve names itself. One that needs
no more than this has no translation: dns_redirect.py does it, and the kernel tracks no connections.
"""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import Final, Protocol

import structlog

from swarmnet.core.network.datapath.balancing import Balancer, leaves_stale_flows, stale_flow_test
from swarmnet.core.network.firewall.quotas import UDP_TIMEOUT_TABLE
from swarmnet.worker.compat import legacy_ipvs
from swarmnet.worker.network.firewall.libnftables import NftablesNat, has_table
from swarmnet.worker.network.firewall.xtables import XtablesNat
from swarmnet.worker.network.nat import dns_redirect
from swarmnet.worker.network.netlink.conntrack import delete_udp_flows, set_timeouts
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces

log = structlog.get_logger()

MARK = "mark-"
_UNSETTLED: Final = Balancer("")
"""Stands for what a process before this one put in: it may have been killed before all was done."""
_FORWARD: Final = Path("/proc/sys/net/ipv4/ip_forward")
_FORWARD_V6: Final = Path("/proc/sys/net/ipv6/conf/all/forwarding")
"""These two settings are those of the namespace that the thread is in."""


class Translation(Protocol):
    """One kind, in the network namespace of the calling thread. OSError if the kernel does not have it."""

    name: str

    def put(self, balancer: Balancer, mark: str, *, first: bool = False) -> None:
        """Replace what is there, at one stroke. Connections live on. `first`: put in as well what stays, by
        which silent flows of UDP live as long, where this kind has that."""

    def names(self) -> list[str]:
        """The names of what was put in, marks among them."""

    def begun(self, netlink: Netlink) -> int | None:
        """How many flows of UDP have begun here, but for questions for names; None if nobody counts them."""


class Balancers:
    """The address translation of all tasks. The first kind that takes a balancer is used for all."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._closing = ThreadPoolExecutor(1, thread_name_prefix="balancers")
        self._kinds: tuple[Translation, ...] = (NftablesNat(), XtablesNat())
        self._translated: set[str] = set()
        """Tasks that have translation. They keep it: their connections live on."""
        self._settled: dict[str, Balancer] = {}
        """The tasks that this process has set up completely, with their balancers."""
        self._without_udp: dict[str, int] = {}
        """Tasks that had no flow of UDP when so many had begun."""

    def put(self, sandbox: str, balancer: Balancer) -> None:
        """OSError says what each kind lacks."""
        refusals = []
        if not (balancer.virtuals or balancer.ports or sandbox in self._translated):
            try:
                with self._namespaces.entered(sandbox):
                    dns_redirect.install(MARK + balancer.mark)
            except OSError as error:
                refusals.append(f"a program: {error.strerror or error}")
            else:
                return
        for kind in self._kinds:
            try:
                with self._namespaces.entered(sandbox):
                    self._translate(kind, sandbox, balancer)
            except OSError as error:
                refusals.append(f"{kind.name}: {error.strerror or error}")
            else:
                if self._kinds != (kind,):
                    log.info("virtual addresses translated", by=kind.name)
                self._kinds = (kind,)
                return
        raise OSError(f"the kernel translates no addresses ({'; '.join(refusals)})")

    def _translate(self, kind: Translation, sandbox: str, balancer: Balancer) -> None:
        """Sets up one task's translation; called in the task's namespace."""
        if sandbox in self._translated and sandbox not in self._settled:
            legacy_ipvs.clear()
        kind.put(
            balancer, MARK + balancer.mark, first=sandbox not in self._settled and not self._bears_silence()
        )
        if balancer.ports:
            _FORWARD.write_text("1")
        if any(each.of_version(6) for each in balancer.ports):
            _FORWARD_V6.write_text("1")
        if sandbox not in self._settled:
            set_timeouts()
        before = self._settled.get(sandbox)
        if sandbox in self._translated and (before is None or leaves_stale_flows(before, balancer)):
            self._forget_stale(kind, sandbox, balancer)
        self._translated.add(sandbox)
        self._settled[sandbox] = balancer

    def _bears_silence(self) -> bool:
        """Whether a process before this one has seen to it."""
        netlink = Netlink(NETLINK_NETFILTER)
        there = has_table(netlink, UDP_TIMEOUT_TABLE)
        self._closing.submit(netlink.close)
        return there

    def _forget_stale(self, kind: Translation, sandbox: str, balancer: Balancer) -> None:
        """Most tasks have no UDP but questions for names: what the host tracks is not listed for them."""
        netlink = Netlink(NETLINK_NETFILTER)
        begun = kind.begun(netlink)  # what begins from now on goes by the new rules
        some = any(each.protocol == "udp" for each in balancer.ports)  # flows to these begin elsewhere
        if self._without_udp.pop(sandbox, None) != begun or begun is None or some:
            some |= delete_udp_flows(netlink, stale_flow_test(balancer))
        if begun is not None and not some:
            self._without_udp[sandbox] = begun
        self._closing.submit(netlink.close)

    def read(self, sandboxes: Iterable[str]) -> dict[str, Balancer]:
        """The balancers that are there, by task."""
        sandboxes = list(sandboxes)
        self._translated.intersection_update(sandboxes)
        self._settled = {sandbox: self._settled[sandbox] for sandbox in sandboxes if sandbox in self._settled}
        self._without_udp = {
            sandbox: self._without_udp[sandbox] for sandbox in sandboxes if sandbox in self._without_udp
        }
        balancers = {}
        for sandbox in sandboxes:
            with self._namespaces.entered(sandbox):
                names = list(chain.from_iterable(kind.names() for kind in self._kinds))
                translated = _mark(names)
                mark = translated or _mark(dns_redirect.names())
            if translated or legacy_ipvs.was_used(names):
                self._translated.add(sandbox)
            if sandbox in self._translated and sandbox not in self._settled:
                balancers[sandbox] = _UNSETTLED
            elif mark:
                balancers[sandbox] = Balancer(mark)
        return balancers


def _mark(names: Iterable[str]) -> str:
    return next((name.removeprefix(MARK) for name in names if name.startswith(MARK)), "")
