"""Probes through the encrypted tunnel of each network that is about to switch to it.

The path probes share one network among all, so they do not show that this network's keys and devices work.
"""

from collections.abc import Container, Mapping
from typing import Final, NamedTuple

from swarmnet.core.network.datapath.desired import Desired, Peer
from swarmnet.core.network.paths.probe import TAG_BYTES, greeting
from swarmnet.worker.network.paths.sockets import Device, ProbeSockets
from swarmnet.worker.network.paths.tunnel import Carrier

_VALID_TICKS: Final = 6


class _Pair(NamedTuple):
    device: Device
    peer: Peer
    sent: bytes


class Greetings:
    """Sends a greeting to each peer in every tick, as tasks would send, and notes those that arrive."""

    def __init__(self) -> None:
        self._pairs: dict[bytes, _Pair] = {}
        """By the tag that the peer sends, as is `_heard_at`. The padding differs between releases."""
        self._heard_at: dict[bytes, int] = {}
        self.heard: Mapping[str, frozenset[int]] = {}
        """The indices of the peers whose greetings arrive, by network ID."""

    @property
    def devices(self) -> set[Device]:
        return {each.device for each in self._pairs.values()}

    def set_networks(self, desired: Desired, network_ids: Container[str]) -> None:
        self._pairs = {}
        for network in (each for each in desired.networks if each.id in network_ids):
            for peer in network.peers:
                secret = (
                    desired.pair_key.secret_with(peer.pair_key)
                    if desired.pair_key and peer.pair_key
                    else None
                )
                sent = greeting(secret, desired.node_id, peer.node_id, network.id)
                expected = greeting(secret, peer.node_id, desired.node_id, network.id)
                self._pairs[expected[:TAG_BYTES]] = _Pair(Device(network.id, network.port), peer, sent)
        self._heard_at = {tag: at for tag, at in self._heard_at.items() if tag in self._pairs}
        self.heard = {id_: each for id_, each in self.heard.items() if id_ in network_ids}

    def receive(self, payload: bytes, tick: int) -> None:
        if (tag := payload[:TAG_BYTES]) in self._pairs:
            self._heard_at[tag] = tick

    def tick(self, tick: int, carriers: Mapping[Device, Carrier], sockets: ProbeSockets) -> bool:
        """Greet the peers through the `carriers` that work on this host. Report whether `heard` changed."""
        heard: dict[str, set[int]] = {}
        for tag, (device, peer, sent) in self._pairs.items():
            if (carrier := carriers.get(device)) is not None:
                sockets.send(carrier.by_policy, carrier.headers + sent, (peer.address, carrier.port))
                if tag in self._heard_at and tick < self._heard_at[tag] + _VALID_TICKS:
                    heard.setdefault(device.network_id, set()).add(peer.node_index)
        before, self.heard = self.heard, {id_: frozenset(each) for id_, each in heard.items()}
        return self.heard != before
