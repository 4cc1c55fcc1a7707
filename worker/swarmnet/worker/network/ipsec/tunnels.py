"""Statistics of the kernel's SAs for operators: by network, peer and epoch, and in total."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, Peer
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.datapath.xfrm import (
    Sa,
    SaId,
    guards,
    inbound_id,
    outbound_id,
    sending_spi,
)
from swarmnet.core.network.keys.derivation import spi, split_spi
from swarmnet.core.network.keys.epochs import Role
from swarmnet.worker.network.ipsec.xfrm import SaUse
from swarmnet.worker.network.report import sending

_STATISTICS: Final = Path("/proc/thread-self/net/xfrm_stat")
"""The XFRM error counters of the calling thread's namespace (see the kernel's xfrm_proc page)."""


@dataclass(frozen=True, slots=True)
class Tunnel:
    """The pair of SAs with one peer in one epoch. `outbound` or `inbound` is None if that SA is missing.

    The counts include lanes and the fallback SAs. `spis` are the latter's while this node sends with them.
    """

    peer: str
    epoch: int
    role: Role
    spis: tuple[int, int]
    outbound: SaUse | None
    inbound: SaUse | None


@dataclass(frozen=True, slots=True)
class NetworkTunnels:
    """The tunnels of one network.

    `sending` is the epoch that packets are sent with, or 0. `guarded` means that both guard policies are
    installed.
    """

    network_id: str
    sending: int
    guarded: bool
    tunnels: tuple[Tunnel, ...]


def network_tunnels(
    desired: Desired, actual: Layout, uses: Iterable[tuple[Sa, SaUse]]
) -> tuple[NetworkTunnels, ...]:
    """Return the tunnels of each encrypted network in `desired`."""
    by_id = {sa.id: use for sa, use in uses}
    for id_, sa in actual.sas.items():
        if sa.fallback or sa.lane is not None:
            _, node, epoch = split_spi(id_.spi)
            native = id_.twin() if sa.fallback else SaId(id_.destination, spi(sa.reqid, node, epoch + 16))
            if id_ in by_id and native in by_id:
                by_id[native] = _sum(by_id[native], by_id.pop(id_))
    return tuple(_network(desired, each, actual, by_id) for each in desired.networks if each.encrypted)


def _sum(native: SaUse, other: SaUse) -> SaUse:
    return replace(
        native,
        packets=native.packets + other.packets,
        octets=native.octets + other.octets,
        replay_window=native.replay_window + other.replay_window,
        replayed=native.replayed + other.replayed,
        integrity_failed=native.integrity_failed + other.integrity_failed,
    )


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
        is_native = sending_spi(desired, network, peer, epoch.number) == out.spi
        spis = (out.spi, back.spi) if is_native else (out.twin().spi, back.twin().spi)
        yield Tunnel(peer.node_id, epoch.number, epoch.role, spis, uses.get(out), uses.get(back))


def counters(sas: Iterable[tuple[Sa, SaUse]]) -> dict[str, int]:
    """Return totals over the SAs as `esp_*`, and the kernel's XFRM error counters under their own names."""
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
    """Return the kernel's XFRM error counters; empty without CONFIG_XFRM_STATISTICS."""
    if not _STATISTICS.exists():
        return {}
    rows = (line.split() for line in _STATISTICS.read_text().splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) == 2}
