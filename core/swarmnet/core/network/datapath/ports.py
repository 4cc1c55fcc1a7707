"""Host ports that the swarm itself uses. Services cannot publish them and containers cannot reach them."""

from __future__ import annotations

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
