"""Cached parsing of addresses in CIDR notation.

A worker's reconciliation pass reads the addresses of all its tasks. Parsing would take a tenth of its time.
"""

from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_interface
from typing import Final

_CACHE_SIZE: Final = 4096


@lru_cache(_CACHE_SIZE)
def ip_of(cidr: str) -> IPv4Address | IPv6Address:
    """Return the address without its prefix length.

    >>> ip_of("10.0.1.3/24")
    IPv4Address('10.0.1.3')
    """
    return ip_interface(cidr).ip


@lru_cache(_CACHE_SIZE)
def subnet_of(cidr: str) -> str:
    """Return the subnet that contains the address.

    >>> subnet_of("10.0.1.3/24")
    '10.0.1.0/24'
    """
    return str(ip_interface(cidr).network)
