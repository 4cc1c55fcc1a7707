"""A probed tunnel: its peer, the networks that carry its probes, and what operators are told about it."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import ESP_IN_UDP_PORT, FIRST_LANE_PORT
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Fallback, Peer
from swarmnet.core.network.keys.derivation import spi
from swarmnet.core.network.paths import probe as wire
from swarmnet.core.network.paths.lanes import Lanes
from swarmnet.core.network.paths.path import Path
from swarmnet.worker.network.paths.sockets import Device, ProbeSockets, Sender


class Carrier(NamedTuple):
    """A network that carries probes. `by_policy` sends as tasks do; the other senders choose the SA."""

    headers: bytes
    port: int
    by_policy: Sender
    native: Sender
    in_udp: Sender
    lanes: tuple[Sender, ...]


def carrier_of(desired: Desired, network: DesiredNetwork, epoch: int) -> Carrier:
    native = in_udp = by_policy = Sender(desired.address, network.encrypted)
    if network.encrypted:
        sa = network.index, desired.node_index, epoch
        native = by_policy._replace(reqid=network.index, spi=spi(*sa))
        in_udp = native._replace(spi=spi(*sa, fallback=True))
    lanes = tuple(native._replace(spi=spi(index, desired.node_index, epoch)) for index in network.lanes)
    headers = wire.headers(network.vni, desired.node_index)
    return Carrier(headers, network.port, by_policy, native, in_udp, lanes)


@dataclass(slots=True)
class Tunnel:
    """The plain or the encrypted tunnel to a peer. `encap` means that an option selects ESP in UDP."""

    peer: Peer
    encrypted: bool
    encap: bool
    path: Path
    own_tag: bytes
    peer_tag: bytes
    networks: list[Device] = field(default_factory=list)
    carriers: list[Carrier] = field(default_factory=list)
    """Those of `networks` that work on this host."""
    lane_network: Device | None = None
    lane_carrier: Carrier | None = None
    """The shared network with the most lanes, which carries their probes."""
    requested: Fallback = Fallback.NONE
    applied: Fallback = Fallback.NONE
    """The fallback state in the reconciler's current pass, and in the kernel."""
    opens_by: float = 0
    """The prober's tick until which new sandboxes wait for this tunnel to work; 0 if they do not.
    Infinite until the data path has set the tunnel up."""
    published: object = None

    @property
    def name(self) -> str:
        return f"{self.peer.node_id} {self.peer.address} {'encrypted' if self.encrypted else 'plain'}"

    def set_carriers(self, carriers: list[Carrier]) -> None:
        """Replace the carriers, but stay on the network in use, because the peer may lack a new one."""
        used = self.carriers[self.path.attempt % len(self.carriers)].headers if self.carriers else b""
        at = next((n for n, each in enumerate(carriers) if each.headers == used), 0)
        shift = (at - self.path.attempt) % (len(carriers) or 1)
        self.carriers = carriers[shift:] + carriers[:shift]

    def senders(self) -> Iterator[Sender]:
        """Yield the senders that it needs besides its carriers' `by_policy`."""
        if self.applied is not Fallback.NONE or self.lane_network:
            yield from (sender for each in self.carriers for sender in (each.native, each.in_udp))
        if self.lane_carrier:
            yield from self.lane_carrier.lanes

    def send(self, probes: list[wire.Probe], sockets: ProbeSockets) -> None:
        ordinary, address = self.carriers[self.path.attempt % len(self.carriers)], self.peer.address
        for probe in probes:
            carrier = self.lane_carrier if probe.lane else ordinary
            if carrier is None or (probe.in_udp and self.applied is Fallback.NONE):
                continue
            if probe.lane:
                sender = carrier.lanes[probe.lane - 1]
            elif probe.in_udp:
                sender = carrier.in_udp
            else:
                # The policies may select a lane, or the fallback SA from the moment that this is requested.
                diverted = carrier.lanes or Fallback.SENDING in (self.requested, self.applied)
                sender = carrier.native if diverted else carrier.by_policy
            # The peer starts tasks on this news, so it must not be ahead of the kernel.
            is_early = probe.fallen_back and self.applied is not Fallback.SENDING
            body = wire.encode(probe._replace(fallen_back=False) if is_early else probe)
            datagram = carrier.headers + self.own_tag + body
            if probe.size:
                in_udp = self.encap or probe.in_udp
                added = wire.overhead(ipv6=":" in address, encrypted=self.encrypted, in_udp=in_udp)
                datagram = datagram.ljust(probe.size - added, b"\0")
            if not sockets.send(sender, datagram, (address, carrier.port)) and wire.measures_loss(probe):
                self.path.loss.reuse_number()

    def conditions(self, *, expects_probes: bool) -> Iterator[types.NodeCondition]:
        """Yield the blocked transports, or else packet loss, the use of the fallback and unused lanes."""
        peer, fallback = self.peer, self.path.fallback
        if not (self.path.blocked and self.carriers and expects_probes):
            if self.path.loss.is_lossy and self.carriers and not self.path.blocked:
                yield condition(types.CONDITION_KIND_PACKET_LOSS, peer)
            if fallback is Fallback.SENDING:
                yield condition(types.CONDITION_KIND_ESP_IN_UDP, peer)
            if self.path.lanes.obstacle and self.lane_carrier:
                yield _unused_lanes(peer, self.path.lanes)
        elif not self.encrypted:
            yield blocked(peer, types.TRANSPORT_VXLAN, self.carriers[0].port)
        else:
            if not self.encap:
                yield blocked(peer, types.TRANSPORT_ESP, 0)
            if self.encap or fallback is not Fallback.NONE:
                yield blocked(peer, types.TRANSPORT_ESP_IN_UDP, ESP_IN_UDP_PORT)


def condition(kind: types.ConditionKind.ValueType, peer: Peer, mtu: int = 0) -> types.NodeCondition:
    return types.NodeCondition(kind=kind, peer_node_id=peer.node_id, peer_address=peer.address, mtu=mtu)


def _unused_lanes(peer: Peer, lanes: Lanes) -> types.NodeCondition:
    made = condition(types.CONDITION_KIND_LANES_UNUSED, peer)
    ports = (str(FIRST_LANE_PORT + each) for each in range(lanes.count) if not lanes.used >> each & 1)
    made.subject = f"blocked\n{', '.join(ports)}" if lanes.obstacle == "blocked" else lanes.obstacle
    return made


def blocked(peer: Peer, transport: types.Transport.ValueType, port: int) -> types.NodeCondition:
    made = condition(types.CONDITION_KIND_BLOCKED, peer)
    made.transport, made.port = transport, port
    return made
