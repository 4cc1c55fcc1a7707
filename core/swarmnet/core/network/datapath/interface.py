"""A sandbox's network interface, and the subnets in which it resolves neighbours.

The kernel keeps the neighbours of all network namespaces in one table, far smaller than an IPv6 subnet. On a
dual-stack network each IPv6 address ends in an IPv4 address, so only that part of the subnet is on-link.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from swarmnet.core.text.cidr import subnet_of

_BEFORE_IPV4: Final = 96
"""The prefix length of an IPv6 address that ends in an IPv4 address."""


@dataclass(frozen=True, slots=True)
class Interface:
    """One interface of a sandbox. `network` is the name of its network's namespace.

    `routes` are the network's other subnets, which are also on-link. `gateways` are the default gateways.
    An `mtu` of 0 means that the node lacks the network.
    """

    network: str
    addresses: tuple[str, ...]
    mac: str
    mtu: int
    routes: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    name: str = ""
    """The name with which it is created. Like the following fields, it is set only in a foreign namespace."""
    is_spare: bool = False
    """True if the runtime moves it into the namespace, renames it and configures it."""
    udp_ports: tuple[int, ...] = ()
    """The sandbox's ports whose replies leave by this interface, whatever the default route is."""
    route_mtu: int = 0
    """In any namespace: the MTU of its routes, if it must send smaller packets than it accepts, or else 0."""


@lru_cache(1024)
def neighbour_subnets(address: str, others: tuple[str, ...], routes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the parts of an IPv6 address's subnet that can hold endpoints; () if all of it can.

    `others` are all addresses of the interface, and `routes` the other subnets of its network.

    >>> neighbour_subnets("fd00:1::a00:103/64", ("10.0.1.3/24", "fd00:1::a00:103/64"), ("10.0.2.0/24",))
    ('fd00:1::a00:100/120', 'fd00:1::a00:200/120')
    >>> neighbour_subnets("10.0.1.3/24", ("10.0.1.3/24", "fd00:1::a00:103/64"), ())
    ()
    >>> neighbour_subnets("fd00:1::3/64", ("fd00:1::3/64",), ())
    ()
    """
    if ":" not in address:
        return ()
    ipv4_subnets = [subnet_of(each) for each in others if ":" not in each]
    return _embedded_subnets(
        subnet_of(address), (*ipv4_subnets, *(each for each in routes if ":" not in each))
    )


def on_link(addresses: tuple[str, ...], routes: tuple[str, ...], *, narrow: bool) -> Iterator[str]:
    """Yield an interface's on-link subnets as CIDRs. `narrow` limits IPv6 ones to `neighbour_subnets`."""
    yield from routes
    for address in addresses:
        yield from (narrow and neighbour_subnets(address, addresses, routes)) or (address,)


@lru_cache(1024)
def _embedded_subnets(subnet: str, ipv4: tuple[str, ...]) -> tuple[str, ...]:
    whole = IPv6Network(subnet)
    if whole.prefixlen > _BEFORE_IPV4:
        return ()
    return tuple(str(_part(whole, ip_network(each))) for each in ipv4)


def _part(whole: IPv6Network, ipv4: IPv4Network | IPv6Network) -> IPv6Network:
    return IPv6Network(
        (int(whole.network_address) + int(ipv4.network_address), _BEFORE_IPV4 + ipv4.prefixlen)
    )
