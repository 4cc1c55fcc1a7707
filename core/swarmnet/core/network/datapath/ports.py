"""Host ports: those that the swarm reserves for itself, and the addresses on which others are published."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from swarmnet.core.limits import (
    BOOTSTRAP_PORT,
    ENCRYPTED_PORT_FIRST,
    ENCRYPTED_PORT_LAST,
    GOSSIP_PORT,
    MANAGER_PORT,
    PLAIN_VXLAN_PORT,
    RAFT_PORT,
)

_USES: Final = {
    ("tcp", MANAGER_PORT): "it is reserved for the manager API",
    ("tcp", BOOTSTRAP_PORT): "it is reserved for joining the swarm",
    ("tcp", RAFT_PORT): "it is reserved for Raft",
    ("tcp", GOSSIP_PORT): "it is reserved for gossip",
    ("udp", GOSSIP_PORT): "it is reserved for gossip",
    ("udp", PLAIN_VXLAN_PORT): "it is reserved for VXLAN",
}


DAEMON_PORTS: Final = {
    protocol: tuple(
        sorted(number for used, number in _USES if used == protocol and number != PLAIN_VXLAN_PORT)
    )
    for protocol in ("tcp", "udp")
}
"""The default ports of managers and workers, by protocol."""


def reserved_port_use(protocol: str, number: int) -> str:
    """Return the reason why a "tcp" or "udp" host port is reserved, or "" if it is free.

    >>> reserved_port_use("udp", 4789), reserved_port_use("tcp", 4789)
    ('it is reserved for VXLAN', '')
    """
    if protocol == "udp" and ENCRYPTED_PORT_FIRST <= number <= ENCRYPTED_PORT_LAST:
        return "it is reserved for encrypted networks"
    return _USES.get((protocol, number), "")


def host_subnet(host_ip: str) -> IPv4Network | IPv6Network:
    """Return the host addresses that a port's `host_ip` selects. Raise ValueError if it is invalid.

    >>> [str(host_subnet(each)) for each in ("127.0.0.1", "10.0.0.0/8", "0.0.0.0")]
    ['127.0.0.1/32', '10.0.0.0/8', '0.0.0.0/0']
    """
    subnet = ip_network(host_ip)
    return subnet.supernet(new_prefix=0) if subnet.is_unspecified else subnet


def is_published_on(host_ip: str, address: str) -> bool:
    """Report whether a port with this `host_ip`, which may be empty, is published on a host address."""
    return not host_ip or ip_address(address) in host_subnet(host_ip)
