"""Detection of the peers whose tasks' frames a bound network keeps dropping for their source address.

Probes are one flow, so they miss a router that spreads a host's flows over several addresses. The network
stays bound all the same: a task that outlived its worker sends such frames too, and must not switch that off.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import DesiredNetwork, Peer
from swarmnet.core.network.paths.path import TICK_S

_PERSISTENT_TICKS: Final = round(10 / TICK_S)
"""When a peer's address changes, its frames are dropped until its next probe, which comes sooner."""
_HOLD_TICKS: Final = round(60 / TICK_S)
_MAX_ADDRESSES: Final = 4096


class Frame(NamedTuple):
    """A VXLAN packet's packed outer addresses, its VNI, and its frame's source MAC."""

    source: bytes
    destination: bytes
    vni: int
    mac: str


class _Victim(NamedTuple):
    """A peer whose frames a network drops. With another address it is another victim."""

    network_id: str
    node_id: str
    address: str


@dataclass(slots=True)
class _Drops:
    """The first wrong source of a series of drops, and the ticks of its first and last drop."""

    source: bytes
    first: int
    last: int


class WrongSources:
    """The recent drops on this node's bound unencrypted networks."""

    def __init__(self) -> None:
        self._networks: dict[str, DesiredNetwork] = {}
        self._own_address = b""
        self._nodes: dict[bytes, str] = {}
        """The node that last advertised each address, including former peers."""
        self._drops: dict[_Victim, _Drops] = {}
        self._now = 0

    def note_peers(self, peers: Iterable[Peer]) -> None:
        for peer in peers:
            self._nodes.pop(address := ip_address(peer.address).packed, None)
            self._nodes[address] = peer.node_id
        for oldest in list(self._nodes)[:-_MAX_ADDRESSES]:
            del self._nodes[oldest]

    def watch(self, own_address: str, networks: Iterable[DesiredNetwork]) -> None:
        """Follow the networks as they are applied."""
        self._own_address = ip_address(own_address).packed
        plain = (network.forms()[-1] for network in networks if network.binds_plain)
        self._networks = {network.id: network for network in plain if not network.encrypted}

    def tick(self, frames: Iterable[Frame]) -> None:
        """Advance by TICK_S, with a sample of the frames that have arrived."""
        self._now += 1
        addressed = {frame for frame in frames if frame.destination == self._own_address}
        for network in self._networks.values() if addressed else ():
            for victim, source in self._dropped(network, addressed):
                self._drops.setdefault(victim, _Drops(source, self._now, self._now)).last = self._now
        self._drops = {
            victim: drops
            for victim, drops in self._drops.items()
            if self._now - drops.last < _HOLD_TICKS and self._is_watched(victim)
        }

    def conditions(self) -> list[types.NodeCondition]:
        """Return a condition for each network and peer whose drops persist."""
        return [
            types.NodeCondition(
                kind=types.CONDITION_KIND_WRONG_SOURCE,
                network=network.name,
                port=network.port,
                peer_node_id=victim.node_id,
                peer_address=victim.address,
                subject=str(ip_address(drops.source)),
            )
            for victim, drops in self._drops.items()
            if drops.last - drops.first >= _PERSISTENT_TICKS
            and (network := self._networks.get(victim.network_id)) is not None
        ]

    def _dropped(self, network: DesiredNetwork, frames: Iterable[Frame]) -> Iterator[tuple[_Victim, bytes]]:
        """Yield the peer and the source of each frame of a peer's task that came from a wrong address."""
        if not (own := [frame for frame in frames if frame.vni == network.vni]):
            return
        peers = {peer.node_id: peer for peer in network.peers}
        owners = {endpoint.mac: peers.get(endpoint.node_id) for endpoint in network.endpoints}
        for frame in own:
            if (peer := owners.get(frame.mac)) is not None and self._is_wrong(frame.source, peer):
                yield _Victim(network.id, peer.node_id, peer.address), frame.source

    def _is_wrong(self, source: bytes, peer: Peer) -> bool:
        """Report whether a source is neither the peer's nor another node's.

        A frame from another node is from an address's previous or next holder, and is meant to be dropped.
        """
        is_other_node = self._nodes.get(source, peer.node_id) != peer.node_id
        return source != ip_address(peer.address).packed and not is_other_node

    def _is_watched(self, victim: _Victim) -> bool:
        peers = network.peers if (network := self._networks.get(victim.network_id)) else ()
        return any((peer.node_id, peer.address) == (victim.node_id, victim.address) for peer in peers)
