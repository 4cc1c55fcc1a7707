"""The TCP connections that were open before a network had a policy, from the sockets of its local endpoints.

Packets cannot reveal them: an idle connection sends none, and only a SYN shows which end is the server.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address, ip_network
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import DesiredNetwork, DesiredSandbox, sandbox_name
from swarmnet.core.network.endpoints import mac_of_packed
from swarmnet.core.network.enforcement.rules import ATTACHED_IDENTITY, BLOCK_BITS, Key, Rules
from swarmnet.core.network.policy import Mode
from swarmnet.core.text.timestamps import stamp
from swarmnet.worker.network.overlay.namespaces import Namespaces

_ESTABLISHED: Final = "01"
_LISTENING: Final = "0A"


def without_rule(
    namespaces: Namespaces, network: DesiredNetwork, sandboxes: Iterable[DesiredSandbox], rules: Rules
) -> Iterator[flows_pb2.Flow]:
    """Yield a flow, with no packets, for each open connection to a local endpoint that no rule allows."""
    local = {each.id: e for each in sandboxes for e in each.endpoints if e.network_id == network.id}
    owners = {each.mac: each.id for each in network.endpoints}
    owners |= {each.mac: each.id or sandbox_id for sandbox_id, each in local.items()}
    subnets = list(map(ip_network, network.subnets))
    learning = network.policy is not None and network.policy.mode is Mode.LEARN
    for sandbox_id, endpoint in local.items():
        server = owners[endpoint.mac]
        for address, port in _accepted(namespaces, sandbox_name(sandbox_id)):
            client = owners.get(mac_of_packed(address), server)
            if client == server or not any(ip_address(address) in each for each in subnets):
                continue
            source, destination = rules.identity_of(client), rules.identity_of(server)
            if not _allows(rules, source, destination, port):
                yield flows_pb2.Flow(
                    source=rules.names[source],
                    destination=rules.names[destination],
                    protocol=types.RULE_PROTOCOL_TCP,
                    port=port,
                    verdict=flows_pb2.VERDICT_WOULD_DENY if learning else flows_pb2.VERDICT_DENIED,
                    last_seen=stamp(time.time()),
                )


def _allows(rules: Rules, source: int, destination: int, port: int) -> bool:
    return any(
        Key(each, destination, bits, socket.IPPROTO_TCP, port >> bits << bits) in rules.keys
        for each in ((source, None) if source > ATTACHED_IDENTITY else (source,))
        for bits in BLOCK_BITS
    )


def _accepted(namespaces: Namespaces, name: str) -> set[tuple[bytes, int]]:
    """Return the client's address and the server's port of each connection to a sandbox's listeners."""
    sockets = set()
    with suppress(OSError), namespaces.entered(name):  # it may not exist yet, or have no IPv6
        for table in ("tcp", "tcp6"):
            for line in Path("/proc/thread-self/net", table).read_text().splitlines()[1:]:
                _, own, peer, state, _ = line.split(maxsplit=4)
                sockets.add((state, peer.partition(":")[0], int(own.partition(":")[2], 16)))
    ports = {port for state, _, port in sockets if state == _LISTENING}
    return {(_packed(peer), port) for state, peer, port in sockets if state == _ESTABLISHED and port in ports}


def _packed(text: str) -> bytes:
    """Decode an address that the kernel printed as 32-bit words in host order."""
    packed = b"".join(struct.pack("=I", int(text[at : at + 8], 16)) for at in range(0, len(text), 8))
    address = ip_address(packed)
    return packed[-4:] if isinstance(address, IPv6Address) and address.ipv4_mapped else packed
