"""The cleanup of the host's conntrack entries of UDP ports whose target has changed."""

import asyncio
import math
import threading
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address, ip_network

from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.balancing import Flow
from swarmnet.core.network.datapath.ports import is_published_on
from swarmnet.core.network.datapath.steered import Steered
from swarmnet.core.network.nat.flow_ledger import Ledger, State
from swarmnet.core.network.nat.published_ports import PortForward
from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.netlink.rtnetlink import list_addresses
from swarmnet.worker.network.netlink.scanner import Scanner, Urgency


@dataclass(frozen=True)
class Targets:
    """Where new flows go. `sandboxes` has the egress addresses in use, and `address` is the data path's."""

    forwards: tuple[PortForward, ...]
    subnets: tuple[str, ...]
    sandboxes: AbstractSet[str]
    address: str
    steered: Steered

    @cached_property
    def udp(self) -> frozenset[PortForward]:
        return frozenset(each for each in self.forwards if each.protocol == "udp")

    @cached_property
    def _ends(self) -> Mapping[tuple[int, bool], PortForward]:
        return {(each.number, ":" in each.address): each for each in self.forwards if each.protocol == "udp"}

    def is_stale(self, flow: Flow, own: AbstractSet[str]) -> bool:
        """Report whether a flow's translation differs from that of a new one. `own`: the host's addresses."""
        reply_source = flow.reply_source, flow.target
        is_local = flow.destination in own or flow.destination.startswith("127.")
        if not is_local and flow.reply_source == flow.destination:
            return False  # it goes to the same port of another host
        end = self._ends.get((flow.number, ":" in flow.destination))
        to_tunnels = (flow.destination, flow.number) == (self.address, ESP_IN_UDP_PORT)
        is_tunnel = to_tunnels and self.steered.takes(flow.source, flow.source_port)
        if end is not None and not is_tunnel and is_published_on(end.host_ip, flow.destination):
            return reply_source != (end.address, end.target)
        return reply_source != (flow.destination, flow.number)

    def is_gone(self, address: str) -> bool:
        """Report whether `address` is an egress address that no sandbox has any more."""
        subnets = map(ip_network, self.subnets)
        return address not in self.sandboxes and any(ip_address(address) in each for each in subnets)


class PortFlows:
    """Has the scanner delete stale flows. `inherited` are the forwards that the previous worker recorded."""

    def __init__(self, scanner: Scanner, inherited: Iterable[PortForward]) -> None:
        self._scanner, self._lock = scanner, threading.Lock()
        self.ledger = Ledger[PortForward]()
        self.ledger.note((each for each in inherited if each.protocol == "udp"), State.STALE)
        self._targets: Targets | None = None
        self._held = frozenset[int]()
        """The ports whose rules are changing. A deletion is judged by the targets of its moment."""

    def unfinished(self) -> frozenset[PortForward]:
        """Return the present and former forwards whose ports may still have stale flows."""
        with self._lock:
            return frozenset(self.ledger.records)

    def hold(self, targets: Targets) -> None:
        """Spare the ports that `targets` changes until `follow`, because their rules are about to change."""
        last = self._targets
        changed = targets.udp | self.unfinished() if last is None else targets.udp ^ last.udp
        if last is not None and (last.address, last.steered) != (targets.address, targets.steered):
            changed |= {each for each in targets.udp if each.number == ESP_IN_UDP_PORT}
        with self._lock:
            self._held |= {each.number for each in changed}
            self._targets = targets
            self.ledger.note(
                changed | {e for e in self.ledger.records if e.number in self._held}, State.STALE
            )

    def follow(self, targets: Targets) -> None:
        """Note the targets that the kernel has now."""
        self.hold(targets)
        if self._held:
            self._held = frozenset()
            self.retry()

    def doubt_all(self) -> None:
        """Check the flows of all ports, because their rules have been missing."""
        with self._lock:
            self.ledger.note(self._targets.udp if self._targets else (), State.STALE)
        self.retry()

    def retry(self, generation: float = math.inf) -> bool:
        """Ask for a walk if the changes up to `generation` still need one, and report whether they do."""
        with self._lock:
            if owes := self.ledger.owes(generation):
                self._scanner.submit(Urgency.TRAFFIC, self._delete)
        return owes

    async def deleted(self) -> None:
        await asyncio.wrap_future(self._scanner.drained(Urgency.TRAFFIC))

    def _delete(self) -> None:
        with self._lock:
            job = self.ledger.begin(each for each in self.ledger.records if each.number not in self._held)
        if not job.keys or self._targets is None:
            return
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            listed = *list_addresses(netlink), *list_addresses(netlink, link_local=True)
        own, ports = {each.address.partition("/")[0] for each in listed}, {each.number for each in job.keys}

        def is_stale(flow: Flow) -> bool:
            return (targets := self._in_force(flow)) is not None and targets.is_stale(flow, own)

        def is_from_removed_sandbox(flow: Flow) -> bool:
            """Such a flow would take the port's packets for as long as they keep coming."""
            return (targets := self._in_force(flow)) is not None and targets.is_gone(flow.reply_source)

        conntrack.delete_udp_flows(is_stale, ports)
        conntrack.delete_udp_flows(is_from_removed_sandbox, ports, direction=conntrack.REPLY)
        with self._lock:
            self.ledger.finish(job)

    def _in_force(self, flow: Flow) -> Targets | None:
        with self._lock:
            return None if flow.number in self._held else self._targets
