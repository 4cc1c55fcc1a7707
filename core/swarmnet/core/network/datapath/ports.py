"""Host ports: those that the swarm reserves for itself, and the addresses on which others are published."""

from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import (
    BOOTSTRAP_PORT,
    ENCRYPTED_PORT_FIRST,
    ENCRYPTED_PORT_LAST,
    ESP_IN_UDP_PORT,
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


_VXLAN_CHOICES: Final = range(1024, 49152)
"""The range that Docker accepts."""


def check_vxlan_port(number: int) -> None:
    """Raise InvalidArgument unless unencrypted networks can use this UDP port. 0 selects the default."""
    if number in (0, PLAIN_VXLAN_PORT):
        return
    reason = (
        "it is reserved for ESP in UDP" if number == ESP_IN_UDP_PORT else reserved_port_use("udp", number)
    )
    if reason or number not in _VXLAN_CHOICES:
        raise InvalidArgument(
            f"cannot use data path port {number}: {reason or 'it is out of range'}",
            hint=f"Give a free UDP port from {_VXLAN_CHOICES[0]} to {_VXLAN_CHOICES[-1]}, such as 7789.",
        )


def closed_vxlan_ports(vxlan_port: int) -> tuple[int, ...]:
    """Return the UDP ports to which sandboxes may not send, the swarm's `vxlan_port` last.

    The default stays closed: a swarm moves away from it because another overlay trusts the hosts there.
    """
    return tuple(dict.fromkeys((PLAIN_VXLAN_PORT, vxlan_port)))


def reserved_port_use(protocol: str, number: int, vxlan_port: int = PLAIN_VXLAN_PORT) -> str:
    """Return the reason why a "tcp" or "udp" host port is reserved, or "" if it is free.

    >>> reserved_port_use("udp", 4789), reserved_port_use("tcp", 4789)
    ('it is reserved for VXLAN', '')
    """
    if protocol == "udp" and ENCRYPTED_PORT_FIRST <= number <= ENCRYPTED_PORT_LAST:
        return "it is reserved for encrypted networks"
    if (protocol, number) == ("udp", vxlan_port):
        return _USES["udp", PLAIN_VXLAN_PORT]
    return _USES.get((protocol, number), "")


def host_subnet(host_ip: str) -> IPv4Network | IPv6Network:
    """Return the host addresses that a port's `host_ip` selects. Raise ValueError if it is invalid.

    >>> [str(host_subnet(each)) for each in ("127.0.0.1", "10.0.0.0/8", "0.0.0.0")]
    ['127.0.0.1/32', '10.0.0.0/8', '0.0.0.0/0']
    """
    subnet = ip_network(host_ip)
    return subnet.supernet(new_prefix=0) if subnet.is_unspecified else subnet


def share_addresses(one: str, other: str) -> bool:
    """Report whether two values of `host_ip`, which may be empty, select a common host address."""
    return not one or not other or host_subnet(one).overlaps(host_subnet(other))


def is_published_on(host_ip: str, address: str) -> bool:
    """Report whether a port with this `host_ip`, which may be empty, is published on a host address."""
    return not host_ip or ip_address(address) in host_subnet(host_ip)
