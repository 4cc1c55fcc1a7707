"""The selection of a host's routes that a worker reports, and that automatic subnets avoid."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from heapq import nsmallest
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import islice
from typing import Final

MAX_ROUTES: Final = 64
"""The number of routes that the managers consider for each node."""
_MAX_PARSED: Final = 4096
_MAYBE_PRIVATE: Final = ("10.", "172.", "192.168.", "fd")
"""A cheap first test, because a router has a million routes."""


def likely_routes(destinations: Iterable[str]) -> list[str]:
    """Return as many destinations as are cheap to parse, private ones first."""
    return nsmallest(_MAX_PARSED, destinations, key=lambda e: (not e.startswith(_MAYBE_PRIVATE), e))


def select_routes(destinations: Iterable[str]) -> list[str]:
    """Return the destinations that a subnet is most likely to hide: private ones first, then the widest."""
    kept: list[IPv4Network | IPv6Network] = []
    for route in sorted(
        _parse(likely_routes(destinations)), key=lambda each: (not each.is_private, each.prefixlen)
    ):
        # Local and broadcast addresses have routes too, and temporary IPv6 addresses change daily.
        if route.num_addresses > 1 or not any(route.network_address in each for each in kept):
            kept.append(route)
        if len(kept) == MAX_ROUTES:
            break
    return [str(each) for each in kept]


def reported_routes(routes: Iterable[str]) -> Iterator[IPv4Network | IPv6Network]:
    """Parse the routes that one node reported, ignoring invalid and excess ones."""
    return _parse(islice(routes, MAX_ROUTES))


def _parse(destinations: Iterable[str]) -> Iterator[IPv4Network | IPv6Network]:
    for text in destinations:
        with suppress(ValueError):
            route = ip_network(text)
            is_default = route.prefixlen <= 1  # VPNs use two /1 routes
            if not (is_default or route.is_loopback or route.is_link_local or route.is_multicast):
                yield route
