"""Ports of hosts that no service can publish and that no task reaches: the swarm's own packets come there."""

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
    ("tcp", MANAGER_PORT): "managers answer there",
    ("tcp", BOOTSTRAP_PORT): "hosts join the swarm there",
    ("tcp", RAFT_PORT): "managers agree with each other there",
    ("tcp", GOSSIP_PORT): "workers hear of each other there",
    ("udp", GOSSIP_PORT): "workers hear of each other there",
    ("udp", PLAIN_VXLAN_PORT): "packets of networks come there",
}


DAEMON_PORTS: Final = {
    protocol: tuple(
        sorted(number for used, number in _USES if used == protocol and number != PLAIN_VXLAN_PORT)
    )
    for protocol in ("tcp", "udp")
}
"""The default ports of managers and workers, by protocol."""


def reserved_port_use(protocol: str, number: int) -> str:
    """What the swarm has the port for, "tcp" or "udp", on its hosts; empty if for nothing.

    >>> use_by_swarm("udp", 4789), use_by_swarm("tcp", 4789)
    ('packets of networks come there', '')
    """
    if protocol == "udp" and ENCRYPTED_PORT_FIRST <= number <= ENCRYPTED_PORT_LAST:
        return "packets of encrypted networks come there"
    return _USES.get((protocol, number), "")
