"""Load balancers in sandboxes, using whichever NAT back end the kernel has.

A digest of the balancer's configuration (its mark) is stored as a chain name, so that a later worker knows
what is installed. The rules also redirect DNS to the resolver's port, which leaves port 53 free for the
container. A sandbox that needs only that redirect gets dns_redirect.py instead, and so avoids connection
tracking.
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
_INCOMPLETE: Final = Balancer("")
"""The stand-in for a balancer of a previous worker, which may have been killed halfway."""
_FORWARD: Final = Path("/proc/sys/net/ipv4/ip_forward")
_FORWARD_V6: Final = Path("/proc/sys/net/ipv6/conf/all/forwarding")
"""Both sysctls apply to the calling thread's namespace."""


class Translation(Protocol):
    """A NAT back end that acts on the calling thread's namespace. It raises OSError if unavailable."""

    name: str

    def put(self, balancer: Balancer, mark: str, *, first: bool = False) -> None:
        """Atomically replace the load balancer's NAT rules, labelled `mark`, keeping open connections.

        `first` also extends the conntrack timeouts of UDP flows, if this back end can.
        """

    def names(self) -> list[str]:
        """Return the names of the installed NAT chains. One holds the balancer's configuration digest."""

    def udp_flow_count(self, netlink: Netlink) -> int | None:
        """Return the number of UDP flows opened so far, except DNS queries, or None if they are not
        counted."""


class Balancers:
    """The load balancers of all sandboxes. The first back end that works is used from then on."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._closing = ThreadPoolExecutor(1, thread_name_prefix="balancers")
        self._kinds: tuple[Translation, ...] = (NftablesNat(), XtablesNat())
        self._translated: set[str] = set()
        """The sandboxes that use NAT. They keep it, so that their connections survive."""
        self._installed: dict[str, Balancer] = {}
        """The balancers that this process has completely installed, by sandbox."""
        self._without_udp: dict[str, int] = {}
        """For each sandbox that had no UDP flow when last checked, its flow counter at that time."""

    def put(self, sandbox: str, balancer: Balancer) -> None:
        """Install a sandbox's balancer. Raise OSError with each back end's error if none works."""
        errors = []
        if not (balancer.virtuals or balancer.ports or sandbox in self._translated):
            try:
                with self._namespaces.entered(sandbox):
                    dns_redirect.install(MARK + balancer.mark)
            except OSError as error:
                errors.append(f"eBPF: {error.strerror or error}")
            else:
                return
        for kind in self._kinds:
            try:
                with self._namespaces.entered(sandbox):
                    self._translate(kind, sandbox, balancer)
            except OSError as error:
                errors.append(f"{kind.name}: {error.strerror or error}")
            else:
                if self._kinds != (kind,):
                    log.info("load balancer back end selected", by=kind.name)
                self._kinds = (kind,)
                return
        raise OSError(f"the kernel has no usable NAT ({'; '.join(errors)})")

    def forget(self, sandbox: str) -> None:
        """Drop the record of a sandbox that is removed or rebuilt."""
        self._installed.pop(sandbox, None)

    def close(self) -> None:
        self._installed.clear()

    def _translate(self, kind: Translation, sandbox: str, balancer: Balancer) -> None:
        """Install a sandbox's balancer with one back end. The caller must be in the sandbox's namespace."""
        if sandbox in self._translated and sandbox not in self._installed:
            legacy_ipvs.clear()
        kind.put(
            balancer,
            MARK + balancer.mark,
            first=sandbox not in self._installed and not self._has_udp_timeouts(),
        )
        if balancer.ports:
            _FORWARD.write_text("1")
        if any(each.of_version(6) for each in balancer.ports):
            _FORWARD_V6.write_text("1")
        if sandbox not in self._installed:
            set_timeouts()
        before = self._installed.get(sandbox)
        if sandbox in self._translated and (before is None or leaves_stale_flows(before, balancer)):
            self._delete_stale_flows(kind, sandbox, balancer)
        self._translated.add(sandbox)
        self._installed[sandbox] = balancer

    def _has_udp_timeouts(self) -> bool:
        """Report whether a previous worker extended the conntrack timeouts of UDP flows in this namespace."""
        netlink = Netlink(NETLINK_NETFILTER)
        exists = has_table(netlink, UDP_TIMEOUT_TABLE)
        self._closing.submit(netlink.close)
        return exists

    def _delete_stale_flows(self, kind: Translation, sandbox: str, balancer: Balancer) -> None:
        """Delete a sandbox's stale UDP flows. Skip the costly conntrack dump if it has only DNS flows."""
        netlink = Netlink(NETLINK_NETFILTER)
        opened = kind.udp_flow_count(netlink)  # flows opened from now on use the new rules
        has_udp = any(each.protocol == "udp" for each in balancer.ports)  # the counter misses incoming flows
        if self._without_udp.pop(sandbox, None) != opened or opened is None or has_udp:
            has_udp |= delete_udp_flows(netlink, stale_flow_test(balancer))
        if opened is not None and not has_udp:
            self._without_udp[sandbox] = opened
        self._closing.submit(netlink.close)

    def read(self, sandboxes: Iterable[str]) -> dict[str, Balancer]:
        """Return the installed balancers by sandbox name."""
        sandboxes = list(sandboxes)
        self._translated.intersection_update(sandboxes)
        self._installed = {
            sandbox: self._installed[sandbox] for sandbox in sandboxes if sandbox in self._installed
        }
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
            if sandbox in self._translated and sandbox not in self._installed:
                balancers[sandbox] = _INCOMPLETE
            elif mark:
                balancers[sandbox] = Balancer(mark)
        return balancers


def _mark(names: Iterable[str]) -> str:
    return next((name.removeprefix(MARK) for name in names if name.startswith(MARK)), "")
