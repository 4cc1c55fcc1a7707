"""What the kernel's SAs really did, by network, peer and epoch: for operators, who want to see it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Peer
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.datapath.xfrm import Sa, SaId, guards, inbound_id, outbound_id
from swarmnet.core.network.keys.epochs import Role
from swarmnet.worker.network.datapath.report import sending
from swarmnet.worker.network.ipsec.xfrm import SaUse

_STATISTICS: Final = Path("/proc/thread-self/net/xfrm_stat")
"""The counts of the calling thread's namespace, the underlay's; named as in the kernel's xfrm_proc page."""


@dataclass(frozen=True, slots=True)
class Tunnel:
    """The SAs with one peer in one epoch. `outbound` and `inbound` are None if the kernel has no such SA."""

    peer: str
    epoch: int
    role: Role
    spis: tuple[int, int]
    outbound: SaUse | None
    inbound: SaUse | None


@dataclass(frozen=True, slots=True)
class NetworkTunnels:
    """`sending`: the epoch that packets leave with, 0 = none; `guarded`: both XFRM guards are there."""

    network_id: str
    sending: int
    guarded: bool
    tunnels: tuple[Tunnel, ...]


def network_tunnels(
    desired: Desired, actual: Layout, uses: Iterable[tuple[Sa, SaUse]]
) -> tuple[NetworkTunnels, ...]:
    """The tunnels of each encrypted network in `desired`."""
    by_id = {sa.id: use for sa, use in uses}
    return tuple(_network(desired, each, actual, by_id) for each in desired.networks if each.encrypted)


def _network(
    desired: Desired, network: DesiredNetwork, actual: Layout, uses: Mapping[SaId, SaUse]
) -> NetworkTunnels:
    live = network.epochs.numbers()
    return NetworkTunnels(
        network.id,
        sending(desired, network, actual, live),
        all(actual.policies.get(each.id) == each for each in guards(desired, network)),
        tuple(tunnel for peer in network.peers for tunnel in _of_peer(desired, network, peer, uses)),
    )


def _of_peer(
    desired: Desired, network: DesiredNetwork, peer: Peer, uses: Mapping[SaId, SaUse]
) -> Iterable[Tunnel]:
    for epoch in network.epochs.live:
        out = outbound_id(desired, network, peer, epoch.number)
        back = inbound_id(desired, network, peer, epoch.number)
        yield Tunnel(
            peer.node_id, epoch.number, epoch.role, (out.spi, back.spi), uses.get(out), uses.get(back)
        )


def counters(sas: Iterable[tuple[Sa, SaUse]]) -> dict[str, int]:
    """`esp_*` are sums over our SAs; the others are the kernel's own names, e.g. XfrmInTmplMismatch."""
    uses = [use for _, use in sas]
    return {
        "esp_sas": len(uses),
        "esp_packets": sum(use.packets for use in uses),
        "esp_bytes": sum(use.octets for use in uses),
        "esp_outside_window": sum(use.replay_window for use in uses),
        "esp_replayed": sum(use.replayed for use in uses),
        "esp_not_authentic": sum(use.integrity_failed for use in uses),
        **_statistics(),
    }


def _statistics() -> dict[str, int]:
    """Empty where the kernel keeps none (CONFIG_XFRM_STATISTICS)."""
    if not _STATISTICS.exists():
        return {}
    rows = (line.split() for line in _STATISTICS.read_text().splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) == 2}
