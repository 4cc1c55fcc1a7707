"""The worker's Prometheus metrics: tunnels, gossip, tasks and the manager session."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from swarmnet.core.network.enforcement.ruleset import SKIPPED, VERDICTS
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.host.daemon.metrics import labelled
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels

_PLAINTEXT: Final = {
    "in": ("XfrmInNoPols", "XfrmInTmplMismatch"),
    "out": ("XfrmOutPolBlock",),
}
"""The kernel counters of packets dropped by the plaintext guards (Documentation/networking/xfrm_proc.rst)."""


@dataclass(frozen=True, slots=True)
class MemberReading:
    """The metric values of a worker in a swarm.

    `kernel` and `gossip` are counters by name, `session` is True while a manager is connected, and
    `certificate_end_s` is a Unix time.
    """

    session: bool
    tasks: Mapping[str, int]
    members: tuple[Rumor, ...]
    gossip: Mapping[str, int]
    kernel: Mapping[str, int]
    tunnels: tuple[NetworkTunnels, ...]
    certificate_end_s: float
    local_restarts: Mapping[str, int] = field(default_factory=dict)
    policy: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The packet counters of each network that has a policy, by network ID."""
    dns_limits: Mapping[str, int] = field(default_factory=dict)
    quota_drops: Mapping[str, int] = field(default_factory=dict)
    port_denials: int = 0
    egress_evictions: int = 0


@dataclass(frozen=True, slots=True)
class Reading:
    """A snapshot of a worker for its metrics and readiness endpoints.

    `member` is None outside a swarm; `outside` is then the reason for not being ready.
    """

    member: MemberReading | None = None
    error: str = ""
    outside: str = "this worker is not part of a swarm"

    def not_ready_reason(self) -> str:
        """Return the reason that the worker is not ready, or an empty string."""
        if self.member is None:
            return self.error or self.outside
        return self.error or ("" if self.member.session else "no manager has a session with this worker")

    def families(self) -> Iterable[Metric]:
        return _member_metrics(self.member) if self.member is not None else ()


def _member_metrics(member: MemberReading) -> Iterator[Metric]:
    yield _gauge("session_up", "1 while this worker has a session with a manager.", member.session)
    yield _gauge(
        "certificate_expiry_timestamp_seconds",
        "When this node's certificate expires.",
        member.certificate_end_s,
    )
    states = {(state,): count for state, count in member.tasks.items()}
    yield labelled(GaugeMetricFamily, "swarmnet_worker_tasks", "Tasks on this node.", ("state",), states)
    restarts = {(service,): count for service, count in member.local_restarts.items()}
    help_ = "How often this node's current tasks have restarted in place, while it had no leader."
    yield labelled(GaugeMetricFamily, "swarmnet_worker_local_restarts", help_, ("service",), restarts)
    seen = Counter((each.state.name.lower(),) for each in member.members)
    yield labelled(
        GaugeMetricFamily, "swarmnet_gossip_members", "Gossip members known to this worker.", ("state",), seen
    )
    counts = {(name,): count for name, count in member.gossip.items()}
    yield labelled(
        CounterMetricFamily,
        "swarmnet_gossip_messages",
        "Gossip events and dropped messages.",
        ("kind",),
        counts,
    )
    dropped = {(key,): sum(member.kernel.get(name, 0) for name in names) for key, names in _PLAINTEXT.items()}
    yield labelled(
        CounterMetricFamily,
        "swarmnet_plaintext_dropped",
        "Plaintext packets dropped by the guards of encrypted networks.",
        ("direction",),
        dropped,
    )
    errors = {(name,): count for name, count in member.kernel.items() if name.startswith("Xfrm")}
    help_ = "Packets that IPsec dropped, by kernel counter name."
    yield labelled(CounterMetricFamily, "swarmnet_xfrm_errors", help_, ("name",), errors)
    hits = {(name,): count for name, count in member.dns_limits.items()}
    help_ = "Times that a task's DNS queries hit a limit."
    yield labelled(CounterMetricFamily, "swarmnet_dns_limit_hits", help_, ("limit",), hits)
    drops = {(name,): count for name, count in member.quota_drops.items()}
    help_ = "Packets of tasks that a quota dropped."
    yield labelled(CounterMetricFamily, "swarmnet_quota_dropped_packets", help_, ("quota",), drops)
    help_ = "Packets dropped because their client is not among a published port's sources."
    yield CounterMetricFamily("swarmnet_port_denied_packets", help_, member.port_denials)
    help_ = "Addresses that an egress rule allowed by name, and that were evicted at a limit."
    yield CounterMetricFamily("swarmnet_egress_evicted_addresses", help_, member.egress_evictions)
    yield from _tunnel_metrics(member.tunnels)
    yield from _policy_metrics(member.policy)


def _policy_metrics(networks: Mapping[str, Mapping[str, int]]) -> Iterator[Metric]:
    packets = {(id_, name): each.get(name, 0) for id_, each in networks.items() for name in VERDICTS}
    help_ = "Packets that network policy allowed, denied or would deny, without replies."
    yield labelled(CounterMetricFamily, "swarmnet_policy_packets", help_, ("network", "verdict"), packets)
    skipped = {(id_,): each.get(SKIPPED, 0) for id_, each in networks.items()}
    help_ = "Packets that are missing from the list of flows, because it was full."
    yield labelled(CounterMetricFamily, "swarmnet_policy_skipped_packets", help_, ("network",), skipped)


def _tunnel_metrics(networks: tuple[NetworkTunnels, ...]) -> Iterator[Metric]:
    """Yield tunnel metrics by network and peer, summed over live epochs so that a rotation resets nothing."""
    epochs: dict[tuple[str, ...], float] = {}
    guarded: dict[tuple[str, ...], float] = {}
    sent, received, replayed, forged = (Counter[tuple[str, ...]]() for _ in range(4))
    for network in networks:
        guarded[network.network_id,] = network.guarded
        for tunnel in network.tunnels:
            key = network.network_id, tunnel.peer
            epochs[key] = network.sending
            sent[key] += tunnel.outbound.packets if tunnel.outbound is not None else 0
            if (inbound := tunnel.inbound) is not None:
                received[key] += inbound.packets
                replayed[key] += inbound.replayed + inbound.replay_window
                forged[key] += inbound.integrity_failed
    labels = ("network", "peer")
    help_ = "1 while both guards against plaintext are in the kernel."
    yield labelled(GaugeMetricFamily, "swarmnet_network_guarded", help_, ("network",), guarded)
    yield labelled(
        GaugeMetricFamily, "swarmnet_tunnel_epoch", "The key epoch used for sending, or 0.", labels, epochs
    )
    for name, help_, values in (
        ("sent_packets", "ESP packets sent with the keys of live epochs.", sent),
        ("received_packets", "ESP packets received with the keys of live epochs.", received),
        ("replayed_packets", "Replayed ESP packets dropped.", replayed),
        ("unauthentic_packets", "Forged or damaged ESP packets dropped.", forged),
    ):
        yield labelled(GaugeMetricFamily, f"swarmnet_tunnel_{name}", help_, labels, values)


def _gauge(name: str, help_: str, value: float) -> Metric:
    return GaugeMetricFamily(f"swarmnet_worker_{name}", help_, value=value)
