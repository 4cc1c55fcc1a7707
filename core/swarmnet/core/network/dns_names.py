"""What names mean in a task: services on its networks, their tasks, and which of them get new connections.

    web             the service's virtual address, or those of its tasks if it has none
    tasks.web       the addresses of its tasks that take new connections
    web.my-network  on that network alone; the same for tasks.web.my-network

An alias on a network is another name of the service there; one that several services have is all of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Final, TypeAlias

from swarmnet.core.ids import service_mark
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.endpoints import Endpoint

Address: TypeAlias = IPv4Address | IPv6Address
Rotation: TypeAlias = Mapping[str, tuple[Address, ...]]
"""The addresses that new connections go to, by the service's mark (`service_mark`)."""

_TASKS: Final = "tasks."


@dataclass(frozen=True, slots=True)
class EndpointGroup:
    """A named set of endpoints on one network: those whose ids have the same `service_mark` as `id`.

    A service's replicas form a group, and so does a single container. `virtual` holds the group's virtual
    IPs, at most one for each IP version; `ports` are the routing mesh's ports that lead to the group.
    """

    id: str
    name: str
    aliases: tuple[str, ...] = ()
    virtual: tuple[Address, ...] = ()
    ports: tuple[HostPort, ...] = ()


@dataclass(frozen=True, slots=True)
class Zone:
    """The names of one network, in lower case, with their addresses, and the addresses with their names.

    `targets`: the rotation that the addresses were made of.
    """

    network: str
    subnets: tuple[str, ...]
    addresses: Mapping[str, tuple[Address, ...]]
    names: Mapping[Address, str]
    targets: Rotation = field(default_factory=dict, compare=False)

    def find(self, name: str) -> tuple[Address, ...] | None:
        """The addresses of a name, which may end with the network's name. None if there is no such name."""
        addresses = self.addresses.get(name)
        return (
            addresses
            if addresses is not None
            else self.addresses.get(name.removesuffix(f".{self.network.lower()}"))
        )

    def covers(self, address: Address) -> bool:
        return any(address in ip_network(subnet) for subnet in self.subnets)


@dataclass(frozen=True, slots=True)
class View:
    """What one task can look up: its own name, then its networks' names, the first network first.

    `forwards`: other names are looked up outside, at `resolvers` if the task has its own.
    """

    hostname: str
    addresses: tuple[Address, ...]
    zones: tuple[Zone, ...]
    forwards: bool = True
    resolvers: tuple[str, ...] = ()

    def find(self, name: str) -> tuple[Address, ...] | None:
        """The addresses of a name in lower case without a final dot; None if nobody here has it."""
        found = (zone.find(name) for zone in self.zones)
        answer = next((each for each in found if each is not None), None)
        return self.addresses if answer is None and name == self.hostname.lower() else answer

    def name_of(self, address: Address) -> str | None:
        """The name of an address. Empty if the address is on one of the networks and nobody has it; None if
        it is on none."""
        for zone in self.zones:
            if address in zone.names:
                return zone.names[address]
        return "" if any(zone.covers(address) for zone in self.zones) else None


def rotation(endpoints: Collection[Endpoint], doubtful: Iterable[Endpoint]) -> Rotation:
    """The tasks of each service that take new connections, in the order of their addresses.

    The doubtful endpoints are those of silent nodes: such a node may be gone, or only its worker may be. They
    count for services that have no others. Superseded ones come last: the news of a task's farewell can
    overtake that of its successor, which another node tells.
    """
    return (
        _by_service(each for each in endpoints if each.superseded)
        | _by_service(each for each in doubtful if each.serving)
        | _by_service(each for each in endpoints if each.serving)
    )


def _by_service(endpoints: Iterable[Endpoint]) -> dict[str, tuple[Address, ...]]:
    addresses: dict[str, list[Address]] = defaultdict(list)
    for endpoint in endpoints:
        addresses[service_mark(endpoint.id)].append(endpoint.ip)
    return {mark: tuple(sorted(ips, key=lambda ip: (ip.version, int(ip)))) for mark, ips in addresses.items()}


def make_zone(
    network: str,
    subnets: Iterable[str],
    services: Iterable[EndpointGroup],
    endpoints: Iterable[Endpoint],
    targets: Rotation,
) -> Zone:
    """`targets` is the `rotation` of the endpoints."""
    addresses: dict[str, tuple[Address, ...]] = {}
    names: dict[Address, str] = {}
    titles: dict[str, str] = {}
    for service in services:
        tasks = targets.get(service_mark(service.id), ())
        titles[service_mark(service.id)] = f"{_TASKS}{service.name}.{network}"
        names |= dict.fromkeys(service.virtual, f"{service.name}.{network}")
        for name in dict.fromkeys(text.lower() for text in (service.name, *service.aliases)):
            addresses[name] = addresses.get(name, ()) + (service.virtual or tasks)
            addresses[_TASKS + name] = addresses.get(_TASKS + name, ()) + tasks
    for endpoint in endpoints:
        if title := titles.get(service_mark(endpoint.id)):
            names[endpoint.ip] = title
    return Zone(network, tuple(subnets), addresses, names, targets)
