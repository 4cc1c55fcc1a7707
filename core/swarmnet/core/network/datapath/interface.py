"""Which part of an IPv6 subnet a task looks for neighbours in.

The kernel remembers each address that a task asks for, in one table for all network namespaces. An IPv6
subnet has far more addresses than that has places. Beside an IPv4 subnet, a task's IPv6 address ends in its
IPv4 address: so nobody has any other, and nobody needs to be asked for it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from swarmnet.core.text.cidr import subnet_of

_BEFORE_IPV4: Final = 96
"""The bits of an IPv6 address before the IPv4 address that it ends in."""


@dataclass(frozen=True, slots=True)
class Interface:
    """One interface of a task. `network` is the namespace's name of its network.

    `routes`: the network's other subnets, which are on the link as well; `gateways`: for everything else.
    """

    network: str
    addresses: tuple[str, ...]
    mac: str
    mtu: int
    routes: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()


@lru_cache(1024)
def neighbour_subnets(address: str, others: tuple[str, ...], routes: tuple[str, ...]) -> tuple[str, ...]:
    """The subnets that have all neighbours of this address; empty if its own subnet is the one to use.

    `others`: all addresses of the same interface; `routes`: further subnets of its network.

    >>> members_of("fd00:1::a00:103/64", ("10.0.1.3/24", "fd00:1::a00:103/64"), ("10.0.2.0/24",))
    ('fd00:1::a00:100/120', 'fd00:1::a00:200/120')
    >>> members_of("10.0.1.3/24", ("10.0.1.3/24", "fd00:1::a00:103/64"), ())
    ()
    >>> members_of("fd00:1::3/64", ("fd00:1::3/64",), ())
    ()
    """
    if ":" not in address:
        return ()
    beside = [subnet_of(each) for each in others if ":" not in each]
    return _beside(subnet_of(address), (*beside, *(each for each in routes if ":" not in each)))


def on_link(addresses: tuple[str, ...], routes: tuple[str, ...], *, narrow: bool) -> Iterator[str]:
    """The subnets in which an interface with these looks for neighbours, each as any address in it with the
    prefix length. `narrow`: by `neighbour_subnets`."""
    yield from routes
    for address in addresses:
        yield from (narrow and neighbour_subnets(address, addresses, routes)) or (address,)


@lru_cache(1024)
def _beside(subnet: str, ipv4: tuple[str, ...]) -> tuple[str, ...]:
    whole = IPv6Network(subnet)
    if whole.prefixlen > _BEFORE_IPV4:
        return ()
    return tuple(str(_part(whole, ip_network(each))) for each in ipv4)


def _part(whole: IPv6Network, ipv4: IPv4Network | IPv6Network) -> IPv6Network:
    return IPv6Network(
        (int(whole.network_address) + int(ipv4.network_address), _BEFORE_IPV4 + ipv4.prefixlen)
    )
