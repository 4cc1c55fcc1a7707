"""The one decision of whether a DNS server that a sandbox names is on a network or outside."""

from collections.abc import Iterable
from ipaddress import IPv6Address, ip_address, ip_network


def address_within(server: str, subnets: Iterable[str]) -> str | None:
    """Return the server's address, unmapped and without a zone, if one of the subnets has it."""
    address = ip_address(server.partition("%")[0])
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    return str(address) if any(address in ip_network(each) for each in subnets) else None
