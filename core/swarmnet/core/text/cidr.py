"""The parts of an address with its prefix length.

Each pass of a worker goes through the addresses of all its tasks. Parsing them anew would take a tenth of it.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_interface
from typing import Final

_KNOWN: Final = 4096


@lru_cache(_KNOWN)
def ip_of(cidr: str) -> IPv4Address | IPv6Address:
    """
    >>> ip_of("10.0.1.3/24")
    IPv4Address('10.0.1.3')
    """
    return ip_interface(cidr).ip


@lru_cache(_KNOWN)
def subnet_of(cidr: str) -> str:
    """
    >>> subnet_of("10.0.1.3/24")
    '10.0.1.0/24'
    """
    return str(ip_interface(cidr).network)
