"""Publishing of host ports, and detection of conflicts over them.

A host-mode port is forwarded to its container, and a routing mesh port to the node's mesh sandbox. The kernel
does this by DNAT, except for IPv6 clients of an IPv4-only sandbox (relays.py). A port is not published if the
swarm, a host process or another program's NAT rule already uses it.
"""

import asyncio
import json
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import astuple
from itertools import chain
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.errors import NotSupportedHere
from swarmnet.core.limits import ESP_IN_UDP_PORT, GOSSIP_PORT
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import Desired, needs_encap
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.ports import reserved_port_use, share_addresses
from swarmnet.core.network.datapath.steered import Steered, steered_of
from swarmnet.core.network.nat.published_ports import PortForward, port_rules
from swarmnet.host.aio.jobs import Jobs
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.firewall.firewall import CommandFailed, Firewall, foreign_rules, update
from swarmnet.worker.network.nat.egress_gateway import EgressGateway
from swarmnet.worker.network.nat.port_flows import PortFlows, Targets
from swarmnet.worker.network.nat.port_owners import forwarded_ports, is_taken
from swarmnet.worker.network.nat.relays import Relays
from swarmnet.worker.network.netlink.scanner import Scanner

log = structlog.get_logger()

_ROUTE_LOOPBACK: Final = Path("/proc/sys/net/ipv4/conf", EGRESS, "route_localnet")
_RETRY_PAUSES_S: Final = tuple(0.25 * 1.3**each for each in range(14))
"""The pauses between tries of a port that another program has. They last until the periodic repair."""
Port = tuple[str, int]
"""A protocol and a port number."""
Claim = tuple[str, HostPort]
"""A sandbox's ID and a port that it asks for."""


class HostPorts:
    """The host's published ports. Their firewall rules exist only while there is at least one.

    The file `memory` records them for the next worker process, along with former ones whose UDP flows the
    `scanner` has yet to delete. `wake` requests another `update`.
    """

    def __init__(self, memory: Path, scanner: Scanner, wake: Callable[[], None]) -> None:
        self._wake, self._retries = wake, Jobs()
        self._occupied: AbstractSet[Port] = frozenset()
        self.firewall: Firewall | None = None
        self.unpublished: Mapping[str, str] = {}
        """The error of each sandbox whose ports are not published, by ID."""
        self._relays = Relays()
        self._memory = memory
        self._known = _load(memory)
        self._flows = PortFlows(scanner, self._known)
        self._programming = asyncio.Lock()
        self._saved: AbstractSet[PortForward] | None = None
        self._done: object = None
        """The inputs of the rules that this process last installed, or None."""
        self._tunnels = "", Steered()
        """The data path address, and the packets to it that a published port 4500 must not take."""
        self._reported: dict[Port, str] = {}
        self._ipv6_conflicts: frozenset[Port] = frozenset()
        self._foreign_nat: tuple[AbstractSet[Port], AbstractSet[Port]] | None = None
        """The ports last checked against other programs' NAT rules, and those that the rules forward."""
        self._held: AbstractSet[Port] = frozenset()
        self._lost_by_mesh: AbstractSet[str] = frozenset()
        self._notices: list[str] = []

    async def update(
        self, desired: Desired, egress: Mapping[str, Sequence[str]], gateway: EgressGateway
    ) -> None:
        """Publish the ports in `desired`. `egress` holds the egress addresses of each sandbox by ID."""
        self._tunnels = desired.address, steered_of(desired)
        refused = self._refused(desired, await self._forwarded_by_others(desired))
        self._retry_soon({port for port in refused if not _reserved_use(port, desired)})
        self._held = {_port(port) for each in desired.sandboxes for port in each.host_ports if port.is_held}
        lost = self._contested(desired, egress)
        allowed = [each for each in _wanted(desired, egress, lost) if _port(each) not in refused]
        conflicts = self._taken_on_ipv6(each for each in allowed if _port(each) not in self._held)
        self._report_ipv6_conflicts(frozenset(map(_port, conflicts)))
        forwards = tuple(sorted(each for each in allowed if each not in conflicts))
        try:
            await self._relays.update(each for each in forwards if _port(each) not in self._held)
            await self._publish(forwards, gateway, frozenset(chain.from_iterable(egress.values())))
        except (OSError, CommandFailed, NotSupportedHere) as error:
            reason = f"ports not published: {error}"
            self.unpublished = {each.id: reason for each in desired.sandboxes if each.host_ports}
        else:
            self.unpublished = {
                sandbox.id: reason
                for sandbox in desired.sandboxes
                if not sandbox.ports  # the mesh sandbox serves all services
                for port in sandbox.host_ports
                if (reason := refused.get(_port(port)) or lost.get((sandbox.id, port), ""))
            }

    def poll(self) -> list[str]:
        """Check for port conflicts, and return the notices for operators that were not returned before."""
        for port, host_ip in {(_port(each), each.host_ip) for each in self._known}:
            if port not in self._held and is_taken(*port, host_ip=host_ip):
                self._report(
                    port, "is published for a service, so the host process listening on it gets no traffic"
                )
            else:
                self._reported.pop(port, None)
        if self._done is not None:
            self._flows.retry()
            with suppress(OSError):  # the next worker then only checks more flows
                self._save(self._known)
        self._foreign_nat = None
        notices, self._notices = self._notices, []
        return notices

    def rules_returned(self) -> None:
        self._flows.doubt_all()

    @property
    def generation(self) -> int:
        return self._flows.ledger.generation

    async def retry_flows(self, generation: int) -> bool:
        """Ask for the cleanup that changes up to `generation` still need, and report whether there is any."""
        if not self._flows.retry(generation):
            return False
        async with self._programming:  # a walk spares the ports whose rules are changing
            return True

    def sysctls(self) -> dict[str, int]:
        """Return the sysctl that published ports need. Without any, it must be off: no rule restricts it."""
        if self._done is None:
            return {}
        return {f"ipv4/conf/{EGRESS}/route_localnet": int(self.firewall is not None)}

    async def close(self) -> None:
        """Close the IPv6 relays and their connections. The firewall rules stay."""
        await self._retries.cancel()
        await self._relays.update(())

    async def remove(self, gateway: EgressGateway) -> None:
        """Unpublish all ports, including those that a previous worker left."""
        await self.close()
        await self._publish((), gateway, frozenset())
        await self._flows.deleted()
        self._save(())

    def _retry_soon(self, occupied: AbstractSet[Port]) -> None:
        """Keep trying newly refused ports. Docker's hosts release one some time after its service ends."""
        if not occupied or occupied - self._occupied:
            self._retries.cancel_nowait()
            if occupied:
                self._retries.start(self._retry())
        self._occupied = occupied

    async def _retry(self) -> None:
        for pause_s in _RETRY_PAUSES_S:
            await asyncio.sleep(pause_s)
            self._foreign_nat = None
            self._wake()

    async def _forwarded_by_others(self, desired: Desired) -> AbstractSet[Port]:
        """Return the newly requested ports that other programs' NAT rules forward.

        Listing rules runs iptables, so the result is cached until the next `poll` or a change of ports.
        """
        new = _ports_of(desired) - set(map(_port, self._known))
        if new and (self._foreign_nat is None or new != self._foreign_nat[0]):
            forwarded = list(forwarded_ports(await foreign_rules("nat")))
            found = {
                (kind, number) for kind, number in new if any(number in r for k, r in forwarded if k == kind)
            }
            self._foreign_nat = new, found
        return self._foreign_nat[1] if new and self._foreign_nat is not None else frozenset()

    def _refused(self, desired: Desired, forwarded: AbstractSet[Port]) -> dict[Port, str]:
        """Return why each requested host port that is in use elsewhere cannot be newly published."""
        published = {_port(each): each.host_ip for each in self._known}
        wanted = {_port(each): each for sandbox in desired.sandboxes for each in sandbox.host_ports}
        refused = {}
        for port, each in wanted.items():
            owner, is_new = _reserved_use(port, desired), published.get(port) != each.host_ip
            if not owner and is_new and not each.is_held and is_taken(*port, host_ip=each.host_ip):
                owner = "a host process is listening on it"
            if not owner and port in forwarded:
                owner = "a rule in this host's firewall forwards it elsewhere"
            if owner:
                refused[port] = self._report(port, f"not published here: {owner}")
        self._reported = {
            port: what for port, what in self._reported.items() if port in refused or port in published
        }
        return refused

    def _contested(self, desired: Desired, egress: Mapping[str, Sequence[str]]) -> dict[Claim, str]:
        """Return why ports that no scheduler has checked, those of foreign sandboxes, cannot be published.

        Of two sandboxes that ask for a port, the one that has it keeps it.
        """
        unchecked = {_port(port) for each in desired.sandboxes if each.foreign for port in each.host_ports}
        claims = [(e, port) for e in desired.sandboxes for port in e.host_ports if _port(port) in unchecked]
        known = {(_port(each), each.host_ip, each.address) for each in self._known} if claims else ()
        claims.sort(key=lambda e: (_port(e[1]), e[1].host_ip, *egress.get(e[0].id, ())[:1]) not in known)
        lost, owners = dict[Claim, str](), dict[Port, list[Claim]]()
        for sandbox, port in claims:
            others, reason = owners.setdefault(_port(port), []), ""
            if any(id_ != sandbox.id and share_addresses(e.host_ip, port.host_ip) for id_, e in others):
                reason = "another container or a service publishes it"
            elif sandbox.id in egress:
                others.append((sandbox.id, port))
            elif sandbox.foreign and not port.is_held:
                reason = "the container is on no network with egress"
            if reason:
                lost[sandbox.id, port] = f"port {port.number}/{port.protocol} not published here: {reason}"
        of_mesh = {lost[each.id, port] for each, port in claims if each.is_mesh and (each.id, port) in lost}
        for text in sorted(of_mesh - self._lost_by_mesh):
            self._notices.append(text)
            log.warning("published port conflict", reason=text)
        self._lost_by_mesh = of_mesh
        return lost

    def _taken_on_ipv6(self, forwards: Iterable[PortForward]) -> frozenset[PortForward]:
        """Return the IPv6 forwards whose port a host process uses on IPv6 only. IPv4 is still published."""
        published = {_port(each) for each in self._known if ":" in each.address}
        new = (each for each in forwards if ":" in each.address and _port(each) not in published)
        return frozenset(e for e in new if _port(e) not in self._relays and is_taken(*_port(e), 6, e.host_ip))

    def _report_ipv6_conflicts(self, conflicts: frozenset[Port]) -> None:
        for protocol, number in sorted(conflicts - self._ipv6_conflicts):
            text = f"port {number}/{protocol} not published on IPv6 here: a host process is listening on it"
            self._notices.append(text)
            log.warning("published port conflict", reason=text)
        self._ipv6_conflicts = conflicts

    def _report(self, port: Port, what: str) -> str:
        text = f"port {port[1]}/{port[0]} {what}"
        if self._reported.get(port) != text:
            self._reported[port] = text
            self._notices.append(text)
            log.warning("published port conflict", reason=text)
        return text

    async def _publish(
        self, forwards: tuple[PortForward, ...], gateway: EgressGateway, sandboxes: AbstractSet[str]
    ) -> None:
        """Install the DNAT rules for `forwards`. `sandboxes` holds the egress addresses in use.

        The ports are saved to disk first, so that a worker that restarts after a crash can unpublish them.
        """
        wanted = forwards, gateway.subnets, self._relays.with_sources(), self._tunnels
        targets = Targets(forwards, gateway.subnets, sandboxes, *self._tunnels)
        has_rules = self._known or (self._done is None and self._memory.exists())
        if self._done != wanted and (forwards or has_rules):
            self._save((*self._known, *forwards))
            async with self._programming:
                self._flows.hold(targets)
                await self._program(forwards, gateway)
                self._flows.follow(targets)
            self._save(forwards)
            log.info("published ports", ports=[f"{each.number}/{each.protocol}" for each in forwards])
            if forwards:
                _set_route_localnet(True)  # the rule that blocks it for sandboxes is now installed
        else:
            self._flows.follow(targets)
        self._known, self._done = forwards, wanted

    def _save(self, forwards: Iterable[PortForward]) -> None:
        if (recorded := {*forwards, *self._flows.unfinished()}) == self._saved:
            return
        if recorded:
            replace_file(self._memory, _encode(recorded), durable=False)
        else:
            self._memory.unlink(missing_ok=True)
        self._saved = recorded

    async def _program(self, forwards: tuple[PortForward, ...], gateway: EgressGateway) -> None:
        (address, steered), relayed = self._tunnels, self._relays.with_sources()
        rules = port_rules(forwards, gateway.subnets, relayed, address, steered=steered)
        if not forwards:
            _set_route_localnet(False)
        self.firewall = await update(self.firewall, gateway.trimmed(rules), gateway.firewall)
        if not forwards:
            await self.firewall.remove()
            self.firewall = None


def _port(of: PortForward | HostPort) -> Port:
    return of.protocol, of.number


def _ports_of(desired: Desired) -> set[Port]:
    return {_port(port) for sandbox in desired.sandboxes for port in sandbox.host_ports if not port.is_held}


def _reserved_use(port: Port, desired: Desired) -> str:
    if port == ("udp", ESP_IN_UDP_PORT) and any(needs_encap(desired, each) for each in desired.networks):
        return "it is reserved for ESP in UDP"
    # The managers know only the default gossip port.
    protocol, number = port
    return reserved_port_use(
        protocol, GOSSIP_PORT if number == desired.gossip_port else number, desired.vxlan_port
    )


def _wanted(
    desired: Desired, egress: Mapping[str, Sequence[str]], lost: Container[Claim]
) -> Iterator[PortForward]:
    for sandbox in desired.sandboxes:
        for address in egress.get(sandbox.id, ()):
            for port in sandbox.host_ports:
                if (sandbox.id, port) in lost:
                    continue
                overrides = sandbox.foreign is not None and not port.is_held
                yield PortForward(
                    port.protocol, port.number, address, port.target, port.host_ip, port.allow_from, overrides
                )


def _set_route_localnet(enabled: bool) -> None:
    """Set route_localnet on the egress bridge, if the bridge exists."""
    with suppress(FileNotFoundError):
        if _ROUTE_LOOPBACK.read_text().strip() != str(int(enabled)):
            _ROUTE_LOOPBACK.write_text(str(int(enabled)))


def _load(memory: Path) -> tuple[PortForward, ...]:
    try:
        return tuple(PortForward(*each) for each in json.loads(memory.read_bytes()))
    except FileNotFoundError, ValueError, TypeError:
        return ()


def _encode(forwards: Iterable[PortForward]) -> bytes:
    """Encode the forwards, without their sources."""
    return json.dumps([astuple(each)[:5] for each in forwards]).encode()
