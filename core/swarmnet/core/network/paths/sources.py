"""The choice of the unencrypted networks that accept an endpoint's frames only from its node's address.

The kernel compares a frame's source with the address to which it sends, for all peers of a network or for
none. NAT can give a working peer another source. So a network is *bound* only while all its peers' probes
come from their advertised addresses:

    new -> ADVERTISED          it joins a bound network with a policy, and no NAT is known between the ends
    new -> UNHEARD             otherwise
    UNHEARD -> ADVERTISED      a probe comes from that address, or none for as long as makes a tunnel blocked
    any -> REWRITTEN           a probe comes from another address
    REWRITTEN -> ADVERTISED    a probe comes from that address, and none has come from another for a minute
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final

from swarmnet.core.network.datapath.desired import DesiredNetwork, Peer
from swarmnet.core.network.paths.path import BLOCKED_TICKS

_HOLD_TICKS: Final = 120


class Source(IntEnum):
    UNHEARD = 0
    ADVERTISED = 1
    REWRITTEN = 2


class Sources:
    """The source of each peer's plaintext, and the IDs of the bound networks. Both outlast a restart."""

    def __init__(self, peers: Mapping[str, Source], bound: Iterable[str], *, behind_nat: bool) -> None:
        self.peers, self.bound = dict(peers), frozenset(bound)
        self._behind_nat = behind_nat
        self._networks: dict[str, list[str]] = {}
        self._now = 0
        self._doubted = {name: 0 for name, each in peers.items() if each is not Source.ADVERTISED}
        """The tick at which each peer became UNHEARD, or was last found to be REWRITTEN."""

    @property
    def needs_probes(self) -> bool:
        return any(self._networks.values())

    def set_networks(self, networks: Iterable[DesiredNetwork]) -> None:
        """Follow the networks and their peers. A REWRITTEN peer is remembered, since it may return."""
        plain = list(filter(self._may_bind, networks))
        self._networks = {each.id: list(map(_name, each.peers)) for each in plain}
        guarded = {each.id for each in plain if each.id in self.bound and each.policy is not None}
        for network in sorted(plain, key=lambda each: each.id not in guarded):
            for peer in (each for each in network.peers if _name(each) not in self.peers):
                # Doubting every new peer would unbind a network just when an address moves to that peer.
                is_direct = network.id in guarded and not self._crosses_nat(peer)
                self._set(_name(peer), Source.ADVERTISED if is_direct else Source.UNHEARD)
        for name in set(self.peers).difference(*self._networks.values()):
            if self.peers[name] is not Source.REWRITTEN:
                del self.peers[name]
                self._doubted.pop(name, None)
        self._decide()

    def tick(self, heard: Iterable[tuple[Peer, bool]]) -> dict[str, Source]:
        """Advance by TICK_S, and return the changes by the peer's ID and address.

        `heard` has the sender of each new probe, and whether the probe came from its advertised address.
        """
        self._now += 1
        changes: dict[str, Source] = {}
        for peer, is_advertised in heard:
            if (known := self.peers.get(name := _name(peer))) is None:
                continue
            if not is_advertised:
                changes |= self._set(name, Source.REWRITTEN)
            elif known is not Source.REWRITTEN or self._now - self._doubted[name] >= _HOLD_TICKS:
                changes |= self._set(name, Source.ADVERTISED)
        for name, since in list(self._doubted.items()):
            if self.peers[name] is Source.UNHEARD and self._now - since >= BLOCKED_TICKS:
                changes |= self._set(name, Source.ADVERTISED)
        if changes:
            self._decide()
        return changes

    def _may_bind(self, network: DesiredNetwork) -> bool:
        if not network.binds_plain or network.forms()[-1].encrypted:
            return False
        # A router can change its address between two probes. Only a policy is worth the packets lost then.
        return network.policy is not None or not any(map(self._crosses_nat, network.peers))

    def _crosses_nat(self, peer: Peer) -> bool:
        return peer.translated or self._behind_nat

    def _set(self, name: str, source: Source) -> dict[str, Source]:
        before, self.peers[name] = self.peers.get(name), source
        if source is Source.ADVERTISED:
            self._doubted.pop(name, None)
        else:
            self._doubted[name] = self._now
        return {} if before is source else {name: source}

    def _decide(self) -> None:
        doubted = self._doubted.keys()
        self.bound = frozenset(id_ for id_, names in self._networks.items() if doubted.isdisjoint(names))


def _name(peer: Peer) -> str:
    return f"{peer.node_id} {peer.address}"
