"""The desired state of a worker's data path, as plain values.

The network reconciler builds one `Desired` from its assignment, its key epochs and the endpoints learned by
gossip. plan.py compares it with the kernel's state. Addresses are in their usual text form.
"""

from collections.abc import Container
from dataclasses import dataclass, replace
from enum import Enum
from functools import lru_cache
from typing import Final, NamedTuple

from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.balancing import HostPort, MeshPort, VirtualIp
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.rules.egress_elements import EgressPolicy
from swarmnet.core.network.rules.network_elements import NetworkPolicy

SHORT_ID: Final = 12
"""The number of characters of an ID that appear in the names of namespaces and links."""
FOREIGN_EGRESS: Final = "egress0"
"""The egress interface in another runtime's namespace, where that runtime may want eth1."""


class Fallback(Enum):
    """A pair's use of ESP in UDP beside native ESP: not at all, with SAs installed, or for sending."""

    NONE = 0
    READY = 1
    SENDING = 2


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node with endpoints on a network. `address` is the source of its ESP and VXLAN packets.

    `encap` means that it needs ESP in UDP (RFC 3948) in both directions. `pair_key` is its public pair key,
    if any. `path_mtu` is the largest IP packet that reaches it, or 0 if the path is not known to be narrow.
    `translated` means that `address` is that of its NAT. `lanes` is the bit mask of the lanes that reach it.
    `seen_port` is the source of its ESP in UDP and `target_port` the destination, each 0 if it is as usual.
    """

    node_id: str
    node_index: int
    address: str
    encap: bool = False
    pair_key: bytes = b""
    fallback: Fallback = Fallback.NONE
    path_mtu: int = 0
    translated: bool = False
    lanes: int = 0
    seen_port: int = 0
    target_port: int = 0


@dataclass(frozen=True, slots=True)
class LocalEndpoint:
    """A local sandbox's interface on one network. `addresses` are CIDRs, at most one per IP version.

    `mac` must derive from the IPv4 address, if there is one (`endpoints.mac_of`), or ARP is dropped.
    `signature` is the managers' signature, and `names` are the DNS names that it covers. Only gossip needs
    them.
    """

    network_id: str
    addresses: tuple[str, ...]
    mac: str
    signature: bytes = b""
    names: tuple[str, ...] = ()
    id: str = ""
    """The ID under which it is signed and published, if that is not its sandbox's."""
    interface: str = ""
    """Its name in a foreign namespace, unless it is a spare."""
    is_spare: bool = False
    """True if the runtime moves it into its namespace, and names and configures it."""


@dataclass(frozen=True, slots=True)
class ForeignNamespace:
    """Another runtime's network namespace, mounted at `path`.

    `needs_egress` is false if egress and published ports are left to the runtime. With
    `has_resolver_aliases`, the resolver also answers at a further address for each interface. Docker's
    containers leave by its own gateway bridge, and have an embedded DNS server.
    """

    path: str
    needs_egress: bool = True
    has_resolver_aliases: bool = False
    has_gateway_bridge: bool = False
    has_embedded_dns: bool = False


@dataclass(frozen=True, slots=True)
class DesiredSandbox:
    """The network namespace of one local container. Unless it is foreign, its n-th endpoint is eth<n>.

    egress          add an interface for egress (egress.py) after those of the endpoints
    open_egress     exempt that interface from the egress restrictions
    ports           published ports that this sandbox balances across other endpoints
    host_ports      ports of the host that are forwarded to this sandbox
    is_mesh         this is the node's routing mesh sandbox
    ingress_ports   the (protocol, port) pairs at which the routing mesh may reach this sandbox
    client_ports    those of them at which it sees the clients' own addresses
    foreign         an existing namespace to use instead of a new one
    egress_policy   the rules for connections through the egress interface
    unplugged       in a foreign namespace, further endpoints that keep their interface but have no network
    in_use          processes may be in its namespace, so a new namespace cannot replace that one
    """

    id: str
    endpoints: tuple[LocalEndpoint, ...]
    egress: bool = False
    open_egress: bool = False
    ports: tuple[MeshPort, ...] = ()
    host_ports: tuple[HostPort, ...] = ()
    is_mesh: bool = False
    ingress_ports: frozenset[tuple[str, int]] = frozenset()
    client_ports: frozenset[tuple[str, int]] = frozenset()
    foreign: ForeignNamespace | None = None
    egress_policy: EgressPolicy | None = None
    unplugged: tuple[LocalEndpoint, ...] = ()
    in_use: bool = False

    def plugged_into(self, network_ids: Container[str]) -> DesiredSandbox:
        """Return this sandbox with its endpoints on all other networks unplugged."""
        if not (lost := tuple(each for each in self.endpoints if each.network_id not in network_ids)):
            return self
        kept = tuple(each for each in self.endpoints if each not in lost)
        return replace(self, endpoints=kept, unplugged=self.unplugged + lost)


@dataclass(frozen=True, slots=True)
class PlainTunnel:
    """The plain tunnel that a network still has while it is being encrypted. `sends` until the switch."""

    port: int
    sends: bool


@dataclass(frozen=True, slots=True)
class DesiredNetwork:
    """A network on which this node has endpoints. `port` is the UDP port of its VXLAN packets.

    epochs      the network's keys: for gossip, and for ESP if it is `encrypted`
    endpoints   the endpoints of other nodes, with verified signatures
    mtu         the MTU of its endpoints in bytes; 0 for the largest that the underlay allows
    path_mtu    the managers' limit on an automatic MTU, or 0
    mesh        the MACs of other nodes' routing mesh endpoints; None except on the ingress network
    plain       the second tunnel of an `encrypted` network that still accepts plaintext
    agreed      the (mtu, path_mtu) that any node may be using; empty if managers do not change them in steps
    step        the number to acknowledge once all this is in the kernel (steps.py)
    lanes       for each lane, the index that its SPIs have in place of the network's
    was_plain   it was encrypted while it ran, and the managers know of no node that has missed that
    binds_plain its plain tunnel, like any encrypted one, accepts a MAC only from the address of its node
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
    policy: NetworkPolicy | None = None
    path_mtu: int = 0
    plain: PlainTunnel | None = None
    agreed: tuple[tuple[int, int], ...] = ()
    step: int = 0
    lanes: tuple[int, ...] = ()
    was_plain: bool = False
    name: str = ""
    binds_plain: bool = True

    @property
    def is_preparing(self) -> bool:
        """True if it is being encrypted, and still sends plaintext."""
        return self.plain is not None and self.plain.sends

    def forms(self) -> tuple[DesiredNetwork, ...]:
        """Return the network once for each of its tunnels, the plain one last."""
        if self.plain is None:
            return (self,)
        return self, replace(self, encrypted=False, port=self.plain.port, plain=None)


class StoreServer(NamedTuple):
    """A TCP port of the cluster store. An empty `address` stands for the host as a sandbox's gateway."""

    address: str
    port: int


@dataclass(frozen=True, slots=True)
class Desired:
    """The complete desired state of this node's data path.

    `address` is the node's underlay address, of the same IP version as its peers'. `encap` requests ESP in
    UDP with every peer. `pair_key` is the node's own pair key, if any.
    """

    node_id: str
    node_index: int
    address: str
    networks: tuple[DesiredNetwork, ...] = ()
    sandboxes: tuple[DesiredSandbox, ...] = ()
    encap: bool = False
    pair_key: PairKey | None = None
    vxlan_port: int = PLAIN_VXLAN_PORT
    """The UDP port of unencrypted networks, including those that this node is not on."""
    gossip_port: int = 0
    store: tuple[StoreServer, ...] = ()
    """In store mode, what is closed to sandboxes like the managers' ports (`access.closed_store`)."""


def needs_encap(desired: Desired, network: DesiredNetwork) -> bool:
    """Report whether this node or any peer on the network asks for ESP in UDP."""
    return desired.encap or any(peer.encap for peer in network.peers)


def without_stale_peers(desired: Desired) -> Desired:
    """Return `desired` with only the newest peer at each address, and none at this node's.

    A host that rejoins is a new node at the same address, and managers list both until the old one is
    declared down. SAs and policies are keyed by address, so only one can be used.
    """
    distinct = ((each, _distinct(each.peers, desired.address)) for each in desired.networks)
    networks = tuple(each if peers == each.peers else replace(each, peers=peers) for each, peers in distinct)
    return replace(desired, networks=networks)


def _distinct(peers: tuple[Peer, ...], own_address: str) -> tuple[Peer, ...]:
    newest: dict[str, Peer] = {}
    for peer in sorted(peers, key=lambda each: each.node_index):
        newest[peer.address] = peer
    newest.pop(own_address, None)
    return tuple(newest.values())


@lru_cache(8192)
def network_name(network_id: str) -> str:
    """Return the name of a network's namespace on a worker."""
    return f"sn-{network_id[:SHORT_ID]}"


def spare_name(endpoint_id: str) -> str:
    """Return the name of an endpoint's interface until its runtime moves and renames it."""
    return f"sv{endpoint_id[:SHORT_ID]}"


def tunnel_name(network: str, peer_address: str) -> str:
    """Return the name of the tunnel from the named network to one peer."""
    return f"{network}/{peer_address}"


def without_peer(name: str) -> str:
    """Return the name of a tunnel's network, or any other name as it is."""
    return name.partition("/")[0]


@lru_cache(8192)  # a pass asks a dozen times for each
def sandbox_name(sandbox_id: str) -> str:
    """Return the name of a sandbox's namespace on its worker."""
    return f"t-{sandbox_id[:SHORT_ID]}"
