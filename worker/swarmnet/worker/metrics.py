"""What a worker tells Prometheus: of its tunnels, its gossip, its tasks and its session."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from swarmnet.core.network.gossip.members import Rumor
from swarmnet.host.daemon.metrics import labelled
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels

_PLAINTEXT: Final = {
    "in": ("XfrmInNoPols", "XfrmInTmplMismatch"),
    "out": ("XfrmOutPolBlock",),
}
"""What the kernel counts when a guard drops a packet (Documentation/networking/xfrm_proc.rst)."""


@dataclass(frozen=True, slots=True)
class MemberReading:
    """The values of a worker in a swarm. `kernel` and `gossip` are counts by name; `session`: it has a
    manager; `certificate_end_s` is since 1970."""

    session: bool
    tasks: Mapping[str, int]
    members: tuple[Rumor, ...]
    gossip: Mapping[str, int]
    kernel: Mapping[str, int]
    tunnels: tuple[NetworkTunnels, ...]
    certificate_end_s: float


@dataclass(frozen=True, slots=True)
class Reading:
    """`member` is None outside of a swarm; `outside` says why that keeps this worker from being ready."""

    member: MemberReading | None = None
    error: str = ""
    outside: str = "this worker is not part of a swarm"

    def not_ready_reason(self) -> str:
        """Why this worker is not ready; empty when it is."""
        if self.member is None:
            return self.error or self.outside
        return self.error or ("" if self.member.session else "no manager has a session with this worker")

    def families(self) -> Iterable[Metric]:
        return _of_member(self.member) if self.member is not None else ()


def _of_member(member: MemberReading) -> Iterator[Metric]:
    yield _gauge("session_up", "1 while a manager talks with this worker.", member.session)
    yield _gauge(
        "certificate_expiry_timestamp_seconds",
        "When this node's certificate expires.",
        member.certificate_end_s,
    )
    states = {(state,): count for state, count in member.tasks.items()}
    yield labelled(GaugeMetricFamily, "swarmnet_worker_tasks", "Tasks on this node.", ("state",), states)
    seen = Counter((each.state.name.lower(),) for each in member.members)
    yield labelled(
        GaugeMetricFamily, "swarmnet_gossip_members", "Workers as this one sees them.", ("state",), seen
    )
    counts = {(name,): count for name, count in member.gossip.items()}
    yield labelled(
        CounterMetricFamily,
        "swarmnet_gossip_messages",
        "What gossip did, and what it dropped.",
        ("kind",),
        counts,
    )
    dropped = {(way,): sum(member.kernel.get(name, 0) for name in names) for way, names in _PLAINTEXT.items()}
    yield labelled(
        CounterMetricFamily,
        "swarmnet_plaintext_dropped",
        "Packets in clear that the guards of encrypted networks dropped.",
        ("direction",),
        dropped,
    )
    errors = {(name,): count for name, count in member.kernel.items() if name.startswith("Xfrm")}
    help_ = "Packets that IPsec dropped, by the kernel's names."
    yield labelled(CounterMetricFamily, "swarmnet_xfrm_errors", help_, ("name",), errors)
    yield from _of_tunnels(member.tunnels)


def _of_tunnels(networks: tuple[NetworkTunnels, ...]) -> Iterator[Metric]:
    """The metrics of tunnels by network and peer: sums of all live epochs, so that counters do not fall when
    one begins."""
    epochs: dict[tuple[str, ...], float] = {}
    guarded: dict[tuple[str, ...], float] = {}
    sent, received, replayed, forged = (Counter[tuple[str, ...]]() for _ in range(4))
    for network in networks:
        guarded[network.network_id,] = network.guarded
        for tunnel in network.tunnels:
            way = network.network_id, tunnel.peer
            epochs[way] = network.sending
            sent[way] += tunnel.outbound.packets if tunnel.outbound is not None else 0
            if (inbound := tunnel.inbound) is not None:
                received[way] += inbound.packets
                replayed[way] += inbound.replayed + inbound.replay_window
                forged[way] += inbound.integrity_failed
    labels = ("network", "peer")
    help_ = "1 while both guards against plaintext are in the kernel."
    yield labelled(GaugeMetricFamily, "swarmnet_network_guarded", help_, ("network",), guarded)
    yield labelled(
        GaugeMetricFamily, "swarmnet_tunnel_epoch", "The epoch sent with, 0 for none.", labels, epochs
    )
    for name, help_, values in (
        ("sent_packets", "ESP packets of the live epochs' keys sent.", sent),
        ("received_packets", "ESP packets of the live epochs' keys received.", received),
        ("replayed_packets", "Replayed ESP packets dropped.", replayed),
        ("unauthentic_packets", "Forged or damaged ESP packets dropped.", forged),
    ):
        yield labelled(GaugeMetricFamily, f"swarmnet_tunnel_{name}", help_, labels, values)


def _gauge(name: str, help_: str, value: float) -> Metric:
    return GaugeMetricFamily(f"swarmnet_worker_{name}", help_, value=value)
