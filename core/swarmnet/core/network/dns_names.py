"""The DNS names of a network, and the choice of endpoints that receive new connections.

    web             the group's virtual IP, or its backends' addresses if it has none
    tasks.web       the addresses of the group's backends
    web.my-network  the same on that network only; likewise tasks.web.my-network

An alias is another name of a group on one network. An alias that several groups share resolves to all.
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
Backends: TypeAlias = Mapping[str, tuple[Address, ...]]
"""The addresses that receive new connections, keyed by their group's `service_mark`."""

UNCONNECTED_ADDRESS: Final = IPv4Address("127.0.1.1")
"""The address of the hostname in a sandbox that is on no network."""
_BACKENDS_PREFIX: Final = "tasks."


@dataclass(frozen=True, slots=True)
class EndpointGroup:
    """The endpoints on one network that share a DNS name: a service's replicas, or a single container.

    Their ids end in the same suffix as `id` (`service_mark`). `virtual` holds the group's virtual IPs, at
    most one for each IP version; `ports` are the routing mesh's ports that lead to the group.
    """

    id: str
    name: str
    aliases: tuple[str, ...] = ()
    virtual: tuple[Address, ...] = ()
    ports: tuple[HostPort, ...] = ()
    stack: str = ""
    """Groups of one stack resolve a shared name to each other, not to other stacks' groups."""


@dataclass(frozen=True, slots=True)
class Zone:
    """The DNS records of one network: addresses by lower-case name, and names by address.

    `targets` holds the backends from which the records were built.
    """

    network: str
    subnets: tuple[str, ...]
    addresses: Mapping[str, tuple[Address, ...]]
    names: Mapping[Address, str]
    targets: Backends = field(default_factory=dict, compare=False)

    def find(self, name: str) -> tuple[Address, ...] | None:
        """Return the addresses of a name, which may end with the network's name, or None if it is unknown."""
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
    """The names that one sandbox can resolve: those of its zones in order, then its own hostname.

    If `forwards` is set, other queries go upstream: to `resolvers` if there are any, else to the host's.
    """

    hostname: str
    addresses: tuple[Address, ...]
    zones: tuple[Zone, ...]
    forwards: bool = True
    resolvers: tuple[str, ...] = ()

    def find(self, name: str) -> tuple[Address, ...] | None:
        """Return the addresses of a lower-case name without a trailing dot, or None if it is unknown."""
        found = (zone.find(name) for zone in self.zones)
        answer = next((each for each in found if each is not None), None)
        return self.addresses if answer is None and name == self.hostname.lower() else answer

    def name_of(self, address: Address) -> str | None:
        """Return the name of an address for a reverse lookup.

        Return an empty string for an unused address on one of the networks, and None for any other address.
        """
        for zone in self.zones:
            if address in zone.names:
                return zone.names[address]
        return "" if any(zone.covers(address) for zone in self.zones) else None


def select_backends(endpoints: Collection[Endpoint], unconfirmed: Iterable[Endpoint]) -> Backends:
    """Return the addresses that receive new connections for each group, sorted.

    `unconfirmed` endpoints belong to silent nodes, where perhaps only the worker is down. They are used for
    groups with no serving endpoint. Superseded endpoints are the last resort: a withdrawal can arrive before
    the announcement of the replacement, which comes from another node.
    """
    return (
        _addresses_by_group(each for each in endpoints if each.superseded)
        | _addresses_by_group(each for each in unconfirmed if each.serving)
        | _addresses_by_group(each for each in endpoints if each.serving)
    )


def _addresses_by_group(endpoints: Iterable[Endpoint]) -> dict[str, tuple[Address, ...]]:
    addresses: dict[str, list[Address]] = defaultdict(list)
    for endpoint in endpoints:
        addresses[service_mark(endpoint.id)].append(endpoint.ip)
    return {mark: tuple(sorted(ips, key=lambda ip: (ip.version, int(ip)))) for mark, ips in addresses.items()}


def make_zone(
    network: str,
    subnets: Iterable[str],
    groups: Iterable[EndpointGroup],
    endpoints: Iterable[Endpoint],
    targets: Backends,
) -> Zone:
    """Build the forward and reverse DNS records of a network. `targets` holds each group's backends."""
    addresses: dict[str, tuple[Address, ...]] = {}
    names: dict[Address, str] = {}
    reverse_names: dict[str, str] = {}
    for group in groups:
        backends = targets.get(service_mark(group.id), ())
        reverse_names[service_mark(group.id)] = f"{_BACKENDS_PREFIX}{group.name}.{network}"
        names |= dict.fromkeys(group.virtual, f"{group.name}.{network}")
        for name in dict.fromkeys(text.lower() for text in (group.name, *group.aliases)):
            addresses[name] = addresses.get(name, ()) + (group.virtual or backends)
            addresses[_BACKENDS_PREFIX + name] = addresses.get(_BACKENDS_PREFIX + name, ()) + backends
    for endpoint in endpoints:
        if reverse_name := reverse_names.get(service_mark(endpoint.id)):
            names[endpoint.ip] = reverse_name
    return Zone(network, tuple(subnets), addresses, names, targets)
