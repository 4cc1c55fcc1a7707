"""A probed tunnel: its peer, the networks that carry its probes, and what operators are told about it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import ESP_IN_UDP_PORT
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Fallback, Peer
from swarmnet.core.network.keys.derivation import spi
from swarmnet.core.network.paths import probe as wire
from swarmnet.core.network.paths.path import Path
from swarmnet.worker.network.paths.sockets import Device, ProbeSockets, Sender


class Carrier(NamedTuple):
    """A network that carries probes. `by_policy` sends as tasks do; `native` and `in_udp` choose the SA."""

    headers: bytes
    port: int
    by_policy: Sender
    native: Sender
    in_udp: Sender


def carrier_of(desired: Desired, network: DesiredNetwork, epoch: int) -> Carrier:
    native = in_udp = by_policy = Sender(desired.address, network.encrypted)
    if network.encrypted:
        sa = network.index, desired.node_index, epoch
        native = by_policy._replace(reqid=network.index, spi=spi(*sa))
        in_udp = native._replace(spi=spi(*sa, fallback=True))
    return Carrier(wire.headers(network.vni, desired.node_index), network.port, by_policy, native, in_udp)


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
    requested: Fallback = Fallback.NONE
    applied: Fallback = Fallback.NONE
    """The fallback state in the reconciler's current pass, and in the kernel."""
    published: object = None

    @property
    def name(self) -> str:
        return f"{self.peer.node_id} {self.peer.address} {'encrypted' if self.encrypted else 'plain'}"

    def send(self, probes: list[wire.Probe], sockets: ProbeSockets) -> None:
        carrier, address = self.carriers[self.path.attempt % len(self.carriers)], self.peer.address
        for probe in probes:
            if not probe.in_udp:
                # The policy may select the fallback SA from the moment that this is requested.
                diverted = Fallback.SENDING in (self.requested, self.applied)
                sender = carrier.native if diverted else carrier.by_policy
            elif self.applied is Fallback.NONE:
                continue
            else:
                sender = carrier.in_udp
            datagram = carrier.headers + self.own_tag + wire.encode(probe)
            if probe.size:
                in_udp = self.encap or probe.in_udp
                added = wire.overhead(ipv6=":" in address, encrypted=self.encrypted, in_udp=in_udp)
                datagram = datagram.ljust(probe.size - added, b"\0")
            sockets.send(sender, datagram, (address, carrier.port))

    def conditions(self, *, expects_probes: bool) -> Iterator[types.NodeCondition]:
        """Yield the blocked transports, or the use of the fallback."""
        peer, fallback = self.peer, self.path.fallback
        if not (self.path.blocked and self.carriers and expects_probes):
            if fallback is Fallback.SENDING:
                yield condition(types.CONDITION_KIND_ESP_IN_UDP, peer)
        elif not self.encrypted:
            yield blocked(peer, types.TRANSPORT_VXLAN, self.carriers[0].port)
        else:
            if not self.encap:
                yield blocked(peer, types.TRANSPORT_ESP, 0)
            if self.encap or fallback is not Fallback.NONE:
                yield blocked(peer, types.TRANSPORT_ESP_IN_UDP, ESP_IN_UDP_PORT)


def condition(kind: types.ConditionKind.ValueType, peer: Peer, mtu: int = 0) -> types.NodeCondition:
    return types.NodeCondition(kind=kind, peer_node_id=peer.node_id, peer_address=peer.address, mtu=mtu)


def blocked(peer: Peer, transport: types.Transport.ValueType, port: int) -> types.NodeCondition:
    made = condition(types.CONDITION_KIND_BLOCKED, peer)
    made.transport, made.port = transport, port
    return made
