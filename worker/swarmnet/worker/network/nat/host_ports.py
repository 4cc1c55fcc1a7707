"""Published ports of the host: which there are, and who else has them.

A port in host mode leads to the task that publishes it, one of the routing mesh to the node's own task of it.
The kernel does it (port_rules.py), but for who comes by IPv6 to a task without it (relays.py). A port that
the swarm itself needs, that a process of the host has, or that others' rules lead elsewhere, stays theirs.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import closing, suppress
from dataclasses import astuple
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import chain
from pathlib import Path
from typing import Any, Final

import structlog

from swarmnet.core.errors import NotSupportedHere
from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.balancing import Flow, HostPort
from swarmnet.core.network.datapath.desired import Desired, needs_encap
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.ports import reserved_port_use
from swarmnet.core.network.firewall.published_ports import PortForward, port_rules
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.firewall.firewall import CommandFailed, Firewall, foreign_rules, update
from swarmnet.worker.network.nat.egress_gateway import EgressGateway
from swarmnet.worker.network.nat.port_owners import forwarded_ports, is_taken
from swarmnet.worker.network.nat.relays import Relays
from swarmnet.worker.network.netlink.conntrack import delete_udp_flows, delete_udp_flows_from
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink

log = structlog.get_logger()

_ROUTE_LOOPBACK: Final = Path("/proc/sys/net/ipv4/conf", EGRESS, "route_localnet")
Port = tuple[str, int]
"""Protocol and number."""


class HostPorts:
    """The rules are there while there is a published port.

    `memory` is a file of all that may be published; `run` has the data path's thread do something.
    """

    def __init__(self, memory: Path, run: Callable[..., Awaitable[Any]]) -> None:
        self.firewall: Firewall | None = None
        self.unpublished: Mapping[str, str] = {}
        """Why, for tasks whose ports are not published."""
        self._relays = Relays()
        self._memory = memory
        self._run = run
        self._known = _load(memory)
        self._done: tuple[tuple[PortForward, ...], tuple[str, ...]] | None = None
        """What was published last, at which subnets; None: not by this process yet."""
        self._told: dict[Port, str] = {}
        self._anothers_on_ipv6: frozenset[Port] = frozenset()
        self._led: tuple[AbstractSet[Port], AbstractSet[Port]] | None = None
        """The ports that others' rules were asked about, and those that they lead elsewhere."""
        self._news: list[str] = []

    async def update(
        self, desired: Desired, egress: Mapping[str, Sequence[str]], gateway: EgressGateway
    ) -> None:
        """`egress` has each task's addresses at the way out."""
        refused = self._refused(desired, await self._led_by_others(desired))
        allowed = [each for each in _wanted(desired, egress) if _port(each) not in refused]
        anothers = self._anothers(allowed)
        self._tell_of_ipv6(frozenset(map(_port, anothers)))
        forwards = tuple(sorted(each for each in allowed if each not in anothers))
        try:
            await self._publish(forwards, gateway, frozenset(chain.from_iterable(egress.values())))
            await self._relays.update({each.number for each in forwards if each.protocol == "tcp"})
        except (OSError, CommandFailed, NotSupportedHere) as error:
            reason = f"ports not published: {error}"
            self.unpublished = {each.id: reason for each in desired.sandboxes if each.host_ports}
        else:
            self.unpublished = {
                sandbox.id: refused[_port(port)]
                for sandbox in desired.sandboxes
                for port in sandbox.host_ports
                if _port(port) in refused and not sandbox.ports  # the mesh's task has those of all services
            }

    def look(self) -> list[str]:
        """What operators should know of, each time once."""
        for port in set(map(_port, self._known)):
            if is_taken(*port):
                self._tell(port, "leads to a service: a process of this host waits there in vain")
            else:
                self._told.pop(port, None)
        self._led = None
        news, self._news = self._news, []
        return news

    async def close(self) -> None:
        """Leave the rules; who came by IPv6 alone has to come again."""
        await self._relays.update(set())

    async def remove(self, gateway: EgressGateway) -> None:
        """Publishes no port any more, also none that a predecessor left."""
        await self.close()
        await self._publish((), gateway, frozenset())

    async def _led_by_others(self, desired: Desired) -> AbstractSet[Port]:
        """Those of the new ports that others' rules lead elsewhere. To list rules takes a process: it is done
        again only after the next `look`, or for other ports."""
        new = _ports_of(desired) - set(map(_port, self._known))
        if new and (self._led is None or new != self._led[0]):
            led = list(forwarded_ports(await foreign_rules("nat")))
            found = {(kind, number) for kind, number in new if any(number in r for k, r in led if k == kind)}
            self._led = new, found
        return self._led[1] if new and self._led is not None else frozenset()

    def _refused(self, desired: Desired, led: AbstractSet[Port]) -> dict[Port, str]:
        """Ports that are others', and whose. One that is published already stays so."""
        ours = set(map(_port, self._known))
        refused = {}
        for port in _ports_of(desired):
            owner = _use_by_swarm(port, desired)
            if not owner and port not in ours and is_taken(*port):
                owner = "a process of this host has it"
            if not owner and port in led:
                owner = "a rule of this host's firewall leads it elsewhere"
            if owner:
                refused[port] = self._tell(port, f"not published here: {owner}")
        self._told = {port: what for port, what in self._told.items() if port in refused or port in ours}
        return refused

    def _anothers(self, forwards: Iterable[PortForward]) -> frozenset[PortForward]:
        """Those whose port a process of this host has on IPv6 alone. It keeps that, and what comes by IPv4 is
        the task's."""
        ours = {_port(each) for each in self._known if ":" in each.address}
        new = (each for each in forwards if ":" in each.address and _port(each) not in ours)
        return frozenset(e for e in new if _port(e) not in self._relays and is_taken(*_port(e), version=6))

    def _tell_of_ipv6(self, anothers: frozenset[Port]) -> None:
        for protocol, number in sorted(anothers - self._anothers_on_ipv6):
            text = f"port {number}/{protocol} not published on IPv6 here: a process of this host has it"
            self._news.append(text)
            log.warning("published port", reason=text)
        self._anothers_on_ipv6 = anothers

    def _tell(self, port: Port, what: str) -> str:
        text = f"port {port[1]}/{port[0]} {what}"
        if self._told.get(port) != text:
            self._told[port] = text
            self._news.append(text)
            log.warning("published port", reason=text)
        return text

    async def _publish(
        self, forwards: tuple[PortForward, ...], gateway: EgressGateway, sandboxes: AbstractSet[str]
    ) -> None:
        """Whatever moment the process is killed, the memory has all that may be published. `tasks`: their
        addresses at the way out."""
        if self._done != (forwards, gateway.subnets) and (forwards or self._memory.exists()):
            either = {*self._known, *forwards}
            replace_file(self._memory, _row(either), durable=False)
            await self._program(forwards, gateway)
            changed = {each.number for each in either if each.protocol == "udp"}
            subnets = tuple(map(ip_network, gateway.subnets))
            await self._run(_forget_flows, forwards, changed, lambda of: _is_gone(of, subnets, sandboxes))
            if forwards:
                replace_file(self._memory, _row(forwards), durable=False)
            else:
                self._memory.unlink()
            log.info("published ports", ports=[f"{each.number}/{each.protocol}" for each in forwards])
        self._known, self._done = forwards, (forwards, gateway.subnets)
        if forwards:
            _let_loopback_pass(True)  # the rule that keeps tasks from using it is there

    async def _program(self, forwards: tuple[PortForward, ...], gateway: EgressGateway) -> None:
        rules = port_rules(forwards, gateway.subnets, before=self._known)
        if not forwards:
            _let_loopback_pass(False)
        self.firewall = await update(self.firewall, rules, gateway.firewall)
        if not forwards:
            await self.firewall.remove()
            self.firewall = None


def _port(of: PortForward | HostPort) -> Port:
    return of.protocol, of.number


def _ports_of(desired: Desired) -> set[Port]:
    return {_port(port) for sandbox in desired.sandboxes for port in sandbox.host_ports}


def _use_by_swarm(port: Port, desired: Desired) -> str:
    if port == ("udp", ESP_IN_UDP_PORT) and any(needs_encap(desired, each) for each in desired.networks):
        return "encrypted packets come there"
    return reserved_port_use(*port)


def _wanted(desired: Desired, egress: Mapping[str, Sequence[str]]) -> Iterator[PortForward]:
    for sandbox in desired.sandboxes:
        for address in egress.get(sandbox.id, ()):
            for port in sandbox.host_ports:
                yield PortForward(port.protocol, port.number, address, port.target)


def _is_gone(address: str, subnets: Iterable[IPv4Network | IPv6Network], sandboxes: AbstractSet[str]) -> bool:
    """Whether a task had the address, and none has it now."""
    return address not in sandboxes and any(ip_address(address) in each for each in subnets)


def _forget_flows(
    forwards: Iterable[PortForward], numbers: Iterable[int], is_gone: Callable[[str], bool]
) -> None:
    """Forgets those flows of UDP to these ports that do not go where new flows go now, and what tasks began
    from there that are gone."""
    ends = {(each.number, ":" in each.address): (each.address, each.target) for each in forwards}

    def is_stale(flow: Flow) -> bool:
        """One that is led elsewhere by nobody here is right, too, if nothing is published there."""
        reply_source = flow.reply_source, flow.target
        return reply_source != ends.get(
            (flow.number, ":" in flow.destination), (flow.destination, flow.number)
        )

    with closing(Netlink(NETLINK_NETFILTER)) as netlink:
        for number in numbers:
            delete_udp_flows(netlink, is_stale, number)
            delete_udp_flows_from(netlink, is_gone, number)


def _let_loopback_pass(yes: bool) -> None:
    """Changes the setting of the bridge, which may be gone, or have been made anew."""
    with suppress(FileNotFoundError):
        if _ROUTE_LOOPBACK.read_text().strip() != str(int(yes)):
            _ROUTE_LOOPBACK.write_text(str(int(yes)))


def _load(memory: Path) -> tuple[PortForward, ...]:
    try:
        return tuple(PortForward(*each) for each in json.loads(memory.read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):
        return ()


def _row(forwards: Iterable[PortForward]) -> bytes:
    return json.dumps([astuple(each) for each in forwards]).encode()
