"""Where tasks' way out leads through on this host: free subnets, and the firewall's rules for them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from swarmnet.core.errors import FailedPrecondition, NotSupportedHere
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.egress import EGRESS, choose, shadowed
from swarmnet.core.text.cidr import subnet_of
from swarmnet.worker.network.firewall import firewall
from swarmnet.worker.network.firewall.egress_rules import egress_rules, isolation_rules
from swarmnet.worker.network.nat.egress import HAS_IPV6, quiet_links
from swarmnet.worker.network.nat.flows import flow_rules
from swarmnet.worker.network.nat.port_shares import port_share_rules
from swarmnet.worker.network.nat.udp_timeouts import host_rules
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import Netlink
from swarmnet.worker.network.netlink.routes import list_destinations
from swarmnet.worker.network.overlay.fragments import fragment_rules

log = structlog.get_logger()


class Host(NamedTuple):
    """`now`: subnets that the bridge has; `taken`: those that there are routes to; `quiet`: links between
    which nothing is to be forwarded."""

    now: tuple[str, ...]
    taken: set[str]
    quiet: tuple[str, ...]


class EgressGateway:
    """`look` looks at the host. `beside`: the firewall that has other rules of ours, so it works here.

    `refusal` says why there is no way out for new tasks; it is empty once one was found.
    """

    def __init__(self, configured: Sequence[str], look: Callable[[], Awaitable[Host]]) -> None:
        self._configured = configured
        self._look = look
        self._networks: frozenset[str] | None = None
        self.firewall: firewall.Firewall | None = None
        self.isolation: firewall.Firewall | None = None
        """The rules that mark packets for the bridge's gate. The gate is installed only after them."""
        self.flows: firewall.Firewall | None = None
        """What keeps one task from filling the host's table of connections, where the kernel can do that."""
        self.silence: firewall.Firewall | None = None
        """What has the kernel remember silent flows of UDP, where it can do that."""
        self.port_shares: firewall.Firewall | None = None
        """What leaves ports towards each address outside to other tasks, where the kernel can do that."""
        self.fragments: firewall.Firewall | None = None
        """What leaves the host room for incomplete IP fragments, where the kernel can do that."""
        self.subnets: tuple[str, ...] = ()
        self.refusal = "the way out is not open yet"
        self.shadowed: Mapping[str, str] = {}
        """Networks' subnets that this host has a route to as well, and where that leads."""

    @property
    def limits(self) -> Sequence[firewall.Firewall | None]:
        """The rule sets that traffic can do without for a moment."""
        return self.flows, self.silence, self.port_shares, self.fragments

    async def open(self, beside: firewall.Firewall | None) -> None:
        """Go on with what a predecessor left, or choose."""
        await self._choose_subnets(frozenset(), beside)

    async def update(self, desired: Desired, beside: firewall.Firewall | None) -> None:
        """Open it if a task needs it; choose again if a network that has come has the same addresses."""
        if any(sandbox.egress for sandbox in desired.sandboxes):
            networks = frozenset(subnet for each in desired.networks for subnet in each.subnets)
            if networks != self._networks:
                await self._choose_subnets(networks, beside)

    def refuses(self, *, is_out: bool) -> str:
        """Why a task gets no way out; empty if it does. One that `is_out` already keeps what it has."""
        return "" if is_out and self.subnets else self.refusal

    async def remove(self) -> None:
        for rules in (self.firewall, self.isolation, *self.limits):
            if rules is not None:
                await rules.remove()

    async def _choose_subnets(self, networks: frozenset[str], beside: firewall.Firewall | None) -> None:
        host = await self._look()
        self.shadowed = await asyncio.to_thread(shadowed, networks, host.taken)  # a router has many routes
        versions = (4, 6) if HAS_IPV6.exists() else (4,)
        try:
            now, taken = self.subnets or host.now, host.taken | networks
            subnets = await asyncio.to_thread(choose, self._configured, now, taken, versions)
            if subnets != self.subnets or self.firewall is None or self.isolation is None:
                await self._isolate(subnets, beside)
                rules = egress_rules(subnets, host.quiet)
                if self.firewall is None:
                    self.firewall = await firewall.install_beside(beside, rules)
                else:
                    self.firewall = await self.firewall.change(rules)
                await self._limit_flows(self.firewall, subnets)
                self.silence = self.silence or await _by_nftables(
                    host_rules(), "silent UDP of tasks is forgotten as soon as other UDP"
                )
                self.port_shares = self.port_shares or await _by_nftables(
                    port_share_rules(), "a task can use up the ports of this host towards an address"
                )
                self.fragments = self.fragments or await _by_nftables(
                    fragment_rules(), "a task can fill the room that this host has for IP fragments"
                )
                log.info("way out open", subnets=subnets, firewall=self.firewall.name)
        except (FailedPrecondition, OSError, firewall.CommandFailed) as error:
            self.subnets = self.subnets or host.now
            self.refusal = f"no way out of this host: {error}"
            log.warning("no way out for tasks", reason=str(error))
            if self.subnets:  # running tasks keep their egress
                with suppress(FailedPrecondition, OSError, firewall.CommandFailed):
                    await self._isolate(self.subnets, beside)
        else:
            self.subnets, self._networks, self.refusal = subnets, networks, ""

    async def _isolate(self, subnets: Sequence[str], beside: firewall.Firewall | None) -> None:
        rules = isolation_rules(subnets)
        if self.isolation is None:
            self.isolation = await firewall.install_apart(beside, rules)
        elif self.isolation.rules != rules:
            self.isolation = await self.isolation.change(rules)

    async def _limit_flows(self, beside: firewall.Firewall, subnets: Sequence[str]) -> None:
        rules = flow_rules(subnets)
        try:
            if self.flows is None:
                self.flows = await firewall.install_beside(beside, rules)
            else:
                self.flows = await self.flows.change(rules)
        except (OSError, NotSupportedHere, firewall.CommandFailed) as error:
            log.warning("a task can fill the table of connections of this host", reason=str(error))


async def _by_nftables(rules: firewall.Rules, without: str) -> firewall.Firewall | None:
    """Rules that only nftables has. `without`: what is so on a host that lacks it."""
    installed = firewall.Nftables(rules)
    try:
        await installed.install()
    except (OSError, firewall.CommandFailed) as error:
        log.warning(without, reason=str(error))
        return None
    return installed


def read_host(underlay: Netlink, memory: Path) -> Host:
    quiet = quiet_links(underlay, memory)
    bridge = rt.find_link(underlay, EGRESS)
    if bridge is None:
        return Host((), list_destinations(underlay), quiet)
    own = _subnets(each.address for each in rt.list_addresses(underlay) if each.index == bridge.index)
    return Host(own, list_destinations(underlay, bridge.index), quiet)


def _subnets(addresses: Iterable[str]) -> tuple[str, ...]:
    return tuple(subnet_of(each) for each in addresses)
