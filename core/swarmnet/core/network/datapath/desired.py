"""What a worker's data path is to be: the whole of it, as plain values.

A worker's agent makes one `Desired` of its assignment, the epochs it holds and the endpoints it heard of by
gossip; `plan.py` turns it and what the kernel has into steps. Addresses are strings as people write them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, VirtualIp
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey

SHORT_ID: Final = 12
"""Names of namespaces and links contain this many characters of an id."""


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node that runs tasks of the network. `address` is the source of its ESP and VXLAN packets.

    `encap`: it wants them as ESP in UDP (RFC 3948), both ways. `pair_key`: its public one, if it has any.
    """

    node_id: str
    node_index: int
    address: str
    encap: bool = False
    pair_key: bytes = b""


@dataclass(frozen=True, slots=True)
class LocalEndpoint:
    """A task's place on a network. `addresses` are CIDRs (10.0.1.3/24), at most one of each IP version.

    `mac` is that of the IPv4 address if there is one (`endpoints.mac_of`); other ARP is dropped.
    `signature` is the managers' signature, which gossip needs and the data path ignores.
    """

    network_id: str
    addresses: tuple[str, ...]
    mac: str
    signature: bytes = b""


@dataclass(frozen=True, slots=True)
class DesiredSandbox:
    """A task of this node; its n-th attachment is its interface eth<n>.

    `egress`: it has a way out as well (egress.py), as the interface after those; `open_egress`: one that
    leads everywhere.
    `ports`: published ones that its namespace leads on to other tasks; `host_ports`: those of the host that
    lead to it. `answers`: questions for names are led to this worker's resolver. `is_mesh`: it is this
    node's task of the routing mesh; `ingress_ports`: the protocols and ports at which the mesh may reach it.
    """

    id: str
    endpoints: tuple[LocalEndpoint, ...]
    egress: bool = False
    open_egress: bool = False
    ports: tuple[MeshPort, ...] = ()
    host_ports: tuple[HostPort, ...] = ()
    uses_resolver: bool = True
    is_mesh: bool = False
    ingress_ports: frozenset[tuple[str, int]] = frozenset()


@dataclass(frozen=True, slots=True)
class DesiredNetwork:
    """A network that this node has tasks on. `port` is the UDP destination port of its VXLAN packets.

    `epochs` are those of its scope: ESP is made of them if `encrypted`, else they matter to gossip only.
    `endpoints` are other nodes' tasks; their signatures have been verified.
    `mtu` is that of its tasks in bytes; 0: as large as the underlay allows. `virtuals`: of services on it.
    `mesh` has the MACs of other nodes' tasks of the routing mesh; it is None except on the ingress network.
    """

    id: str
    index: int
    vni: int
    port: int
    encrypted: bool
    subnets: tuple[str, ...]
    peers: tuple[Peer, ...]
    epochs: Epochs
    endpoints: tuple[Endpoint, ...] = ()
    mtu: int = 0
    virtuals: tuple[VirtualIp, ...] = ()
    mesh: frozenset[str] | None = None


@dataclass(frozen=True, slots=True)
class Desired:
    """Everything. `address` is this node's data-path address on the underlay, IPv4 or IPv6 as all peers' are.

    `encap`: this node wants ESP in UDP, both ways, with every peer. `pair_key`: its own, if it has any.
    """

    node_id: str
    node_index: int
    address: str
    networks: tuple[DesiredNetwork, ...] = ()
    sandboxes: tuple[DesiredSandbox, ...] = ()
    encap: bool = False
    pair_key: PairKey | None = None


def needs_encap(desired: Desired, network: DesiredNetwork) -> bool:
    """Whether some of the network's packets are ESP in UDP, should it be encrypted."""
    return desired.encap or any(peer.encap for peer in network.peers)


def without_stale_peers(desired: Desired) -> Desired:
    """One peer per address: the one with the highest index, and none at our own.

    A host that left and joined again is another node at the same address, and until the managers have given
    up the old one they name both. SAs and policies go by addresses, so only one of the two can be meant.
    """
    networks = tuple(replace(each, peers=_distinct(each.peers, desired.address)) for each in desired.networks)
    return replace(desired, networks=networks)


def _distinct(peers: tuple[Peer, ...], own_address: str) -> tuple[Peer, ...]:
    newest: dict[str, Peer] = {}
    for peer in sorted(peers, key=lambda each: each.node_index):
        newest[peer.address] = peer
    newest.pop(own_address, None)
    return tuple(newest.values())


def network_name(network_id: str) -> str:
    """The name of a network's namespace on a worker."""
    return f"sn-{network_id[:SHORT_ID]}"


def sandbox_name(sandbox_id: str) -> str:
    """The name of a task's namespace on its worker."""
    return f"t-{sandbox_id[:SHORT_ID]}"
