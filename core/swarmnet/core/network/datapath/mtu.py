"""The MTU that fits a network's tunnels, from a worker's own state or from the nodes' reports.

An endpoint's MTU is chosen so that no tunnel packet is fragmented:

    plain       IP 20 | UDP 8 | VXLAN 8 | Ethernet 14 | packet                               = packet + 50
    encrypted   IP 20 | ESP 8 | IV 8 | UDP 8 | VXLAN 8 | Ethernet 14 | packet | padding | 2 | ICV 16
                the ciphertext, with the 2 trailer bytes, is padded to a multiple of 4 (RFC 4303, 2.4)

On an IPv6 underlay the IP header has 40 bytes. ESP in UDP (RFC 3948) adds 8 bytes before ESP.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.limits import MAX_CONDITIONS_OF_A_KIND, MIN_TASK_MTU, MIN_TASK_MTU_V6
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Fallback, needs_encap

_IP_BYTES: Final = {4: 20, 6: 40}
_VXLAN_BYTES: Final = 8 + 8 + 14
_ESP_OUTSIDE_BYTES: Final = 8 + 8 + 16
"""ESP header, IV and ICV."""
_ESP_INSIDE_BYTES: Final = 8 + 8 + 14 + 2
"""UDP, VXLAN and Ethernet headers, and ESP's pad length and next header."""
_ESP_IN_UDP_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class Framing:
    """The headers around a network's packets among some nodes, and the `least` MTU that it needs.

    ESP travels in UDP if the network `has_lanes`, a node asks for `encap`, or a pair of nodes `falls_back`.
    """

    ip_version: int
    encrypted: bool
    least: int = MIN_TASK_MTU
    has_lanes: bool = False
    encap: bool = False
    falls_back: bool = False

    @classmethod
    def on_worker(cls, desired: Desired, network: DesiredNetwork) -> Framing:
        """Return the framing between a worker and its peers."""
        return cls(
            6 if ":" in desired.address else 4,
            network.encrypted,
            smallest_mtu(network.subnets),
            has_lanes=bool(network.lanes),
            encap=needs_encap(desired, network),
            falls_back=any(each.fallback is Fallback.SENDING for each in network.peers),
        )

    @classmethod
    def without_peers(cls, desired: Desired, network: DesiredNetwork) -> Framing:
        """Return the framing that a worker needs whoever its peers are."""
        version, least = 6 if ":" in desired.address else 4, smallest_mtu(network.subnets)
        return cls(version, network.encrypted, least, has_lanes=bool(network.lanes), encap=desired.encap)

    @classmethod
    def among(cls, network: types.Network, nodes: Mapping[str, types.Node], *, encrypted: bool) -> Framing:
        """Return the framing among `nodes`, given by id. They share one MTU, so one pair's UDP counts."""
        return cls(
            6 if any(":" in each.data_path_address for each in nodes.values()) else 4,
            encrypted,
            smallest_mtu(each.cidr for each in network.subnets),
            has_lanes=bool(network.lane_indices),
            encap=any(each.data_path_udp for each in nodes.values()),
            falls_back=any(_between(nodes, types.CONDITION_KIND_ESP_IN_UDP)),
        )

    def fitting_mtu(self, underlay_mtu: int) -> int:
        """Return the largest endpoint MTU that the underlay carries now: the one to use or recommend."""
        return self._largest(underlay_mtu, falls_back=self.falls_back)

    def allowed_mtu(self, underlay_mtu: int) -> int:
        """Return the largest endpoint MTU without the fallback, which comes and goes with a firewall."""
        return self._largest(underlay_mtu, falls_back=False)

    def is_usable(self, underlay_mtu: int) -> bool:
        """Report whether an interface or path can carry the network at all. An unknown one, 0, cannot."""
        return self.allowed_mtu(underlay_mtu) >= self.least

    def require_mtu(self, underlay_mtu: int) -> int:
        """Return `allowed_mtu`. Raise FailedPrecondition if the interface is not usable."""
        if (mtu := self.allowed_mtu(underlay_mtu)) >= self.least:
            return mtu
        outside, inside, unit = self._overhead(falls_back=False)
        needed = outside - (self.least + inside) // -unit * unit
        raise FailedPrecondition(
            f"an underlay MTU of {underlay_mtu} bytes leaves {mtu} for containers, which need {self.least}",
            hint=f"Raise the MTU of the interface that has the data-path address to {needed} or more.",
        )

    def _largest(self, underlay_mtu: int, *, falls_back: bool) -> int:
        outside, inside, unit = self._overhead(falls_back=falls_back)
        return (underlay_mtu - outside) // unit * unit - inside

    def _overhead(self, *, falls_back: bool) -> tuple[int, int, int]:
        """Return a packet's extra bytes outside and inside its padded part, and the unit of padding."""
        if not self.encrypted:
            return _IP_BYTES[self.ip_version], _VXLAN_BYTES, 1
        udp = _ESP_IN_UDP_BYTES if self.has_lanes or self.encap or falls_back else 0
        return _IP_BYTES[self.ip_version] + udp + _ESP_OUTSIDE_BYTES, _ESP_INSIDE_BYTES, 4


def smallest_mtu(subnets: Iterable[str]) -> int:
    """Return the floor of the MTU of a network with these subnets."""
    return MIN_TASK_MTU_V6 if any(":" in each for each in subnets) else MIN_TASK_MTU


def deliverable_mtu(desired: Desired, network: DesiredNetwork, underlay_mtu: int) -> int:
    """Return the largest endpoint MTU that fits this node's interface and its paths to a network's peers.

    A path that cannot carry even the network's smallest MTU is ignored: no MTU would repair it.
    """
    framing = Framing.on_worker(desired, network)
    paths = filter(framing.is_usable, {each.path_mtu for each in network.peers})
    return framing.fitting_mtu(min([underlay_mtu, *paths]))


def network_mtu(desired: Desired, network: DesiredNetwork, underlay_mtu: int) -> int:
    """Return the MTU of a network's endpoints on this node.

    It is the configured one if that fits the interface, or else what all paths carry, down to the floor.
    """
    largest = Framing.on_worker(desired, network).allowed_mtu(underlay_mtu)
    if 0 < network.mtu <= largest:
        return network.mtu
    fits = min(deliverable_mtu(desired, network, underlay_mtu), network.path_mtu or largest)
    return max(smallest_mtu(network.subnets), fits)


def interface_mtus(desired: Desired, network: DesiredNetwork, underlay_mtu: int) -> tuple[int, int]:
    """Return the MTU of a network's interfaces on this node, and that of their routes if lower, or else 0.

    The interfaces accept whatever another node may send. So they follow only the managers, who wait for all
    nodes (steps.py), while the routes follow this node's own paths at once.
    """
    settings = network.agreed or ((network.mtu, network.path_mtu),)
    forms = [replace(e, mtu=mtu, path_mtu=path_mtu) for e in network.forms() for mtu, path_mtu in settings]
    sent = [network_mtu(desired, each, underlay_mtu) for each in forms]
    alone = (network_mtu(desired, replace(each, peers=()), underlay_mtu) for each in forms)
    accepted = max(alone if network.agreed else sent)
    return accepted, min(sent) if min(sent) < accepted else 0


def fitting_mtus(network: types.Network, nodes: Iterable[types.Node], *, encrypted: bool) -> dict[str, int]:
    """Return the largest endpoint MTU that fits each node's interface and usable paths to the others, by id.

    Omit the nodes that report no MTU.
    """
    by_id = {each.meta.id: each for each in nodes}
    framing = Framing.among(network, by_id, encrypted=encrypted)
    narrowest = {id_: each.capabilities.underlay_mtu for id_, each in by_id.items()}
    for id_, path in narrow_paths(by_id):
        if framing.is_usable(path.mtu):
            narrowest[id_] = min(narrowest[id_], path.mtu)
    return {id_: framing.fitting_mtu(mtu) for id_, mtu in narrowest.items() if mtu}


def widest_own_mtu(framing: Framing, nodes: Iterable[types.Node]) -> int:
    """Return the largest MTU that any of the nodes gives its interfaces unless the managers set one.

    A worker follows only its own option for ESP in UDP, and not its peers' (`interface_mtus`).
    """
    own = {(each.capabilities.underlay_mtu, each.data_path_udp) for each in nodes}
    return max(replace(framing, encap=encap).allowed_mtu(mtu) for mtu, encap in own)


def narrow_paths(nodes: Mapping[str, types.Node]) -> Iterator[tuple[str, types.NodeCondition]]:
    """Yield the narrow paths among `nodes`, each after the id of the node that reports it."""
    return _between(nodes, types.CONDITION_KIND_NARROW_PATH)


def _between(members: Mapping[str, types.Node], kind: int) -> Iterator[tuple[str, types.NodeCondition]]:
    """Yield the members' ids with their conditions of one kind that may concern another member."""
    for id_, node in members.items():
        found = [each for each in node.capabilities.conditions if each.kind == kind]
        yield from ((id_, each) for each in found if each.peer_node_id in members)
        if len(found) >= MAX_CONDITIONS_OF_A_KIND:  # the omitted paths are no narrower than the last
            yield id_, found[-1]
