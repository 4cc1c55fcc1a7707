"""The worker's Prometheus metrics: tunnels, gossip, tasks, and the manager session or cluster store."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from swarmnet.api.v1.local_pb2 import StoreStatus
from swarmnet.api.v1.types_pb2 import NodeState
from swarmnet.core.network.enforcement.ruleset import SKIPPED, VERDICTS
from swarmnet.core.network.faults.conditions import kind_name, subject_of
from swarmnet.core.network.gossip.members import Rumor
from swarmnet.core.network.kvstore.overview import own_conditions
from swarmnet.core.text.timestamps import seconds
from swarmnet.host.daemon.cluster_metrics import cluster_metrics
from swarmnet.host.daemon.metrics import labelled
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels
from swarmnet.worker.network.nat.conntrack_watch import Usage

_PLAINTEXT: Final = {
    "in": ("XfrmInNoPols", "XfrmInTmplMismatch"),
    "out": ("XfrmOutPolBlock",),
}
"""The kernel counters of packets dropped by the plaintext guards (Documentation/networking/xfrm_proc.rst)."""


@dataclass(frozen=True, slots=True)
class HostReading:
    """The metric values that a worker has in a swarm and in store mode. `kernel` has counters by name."""

    tasks: Mapping[str, int]
    kernel: Mapping[str, int]
    tunnels: tuple[NetworkTunnels, ...]
    policy: Mapping[str, Mapping[str, int]]
    """The packet counters of each network that has a policy, by network ID."""
    dns_limits: Mapping[str, int]
    quota_drops: Mapping[str, int]
    conntrack: Usage
    port_denials: int
    egress_evictions: int


@dataclass(frozen=True, slots=True)
class MemberReading:
    """The metric values of a worker in a swarm.

    `gossip` has counters by name, `session` is True while a manager is connected, and `certificate_end_s` is
    a Unix time.
    """

    host: HostReading
    session: bool
    members: tuple[Rumor, ...]
    gossip: Mapping[str, int]
    certificate_end_s: float
    local_restarts: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class StoreReading:
    """The metric values of a worker in store mode."""

    host: HostReading
    status: StoreStatus


@dataclass(frozen=True, slots=True)
class Reading:
    """A snapshot of a worker for its metrics and readiness endpoints.

    `member` is None outside a swarm or a cluster store.
    """

    member: MemberReading | StoreReading | None = None
    error: str = ""

    def not_ready_reason(self) -> str:
        """Return the reason that the worker is not ready, or an empty string."""
        if self.member is None:
            return self.error or "this worker is not part of a swarm"
        lacks_session = isinstance(self.member, MemberReading) and not self.member.session
        return self.error or ("no manager has a session with this worker" if lacks_session else "")

    def families(self) -> Iterator[Metric]:
        if isinstance(self.member, MemberReading):
            yield from _member_metrics(self.member)
        if isinstance(self.member, StoreReading):
            yield from _store_metrics(self.member.status)
        if self.member is not None:
            yield from _host_metrics(self.member.host)


def _member_metrics(member: MemberReading) -> Iterator[Metric]:
    yield _gauge("session_up", "1 while this worker has a session with a manager.", member.session)
    yield _gauge(
        "certificate_expiry_timestamp_seconds",
        "When this node's certificate expires.",
        member.certificate_end_s,
    )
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


def _store_metrics(status: StoreStatus) -> Iterator[Metric]:
    yield _gauge(
        "store_up", "In store mode: 1 while this worker is connected to the store.", status.connected
    )
    states = (NodeState.Name(each.node.state).removeprefix("NODE_STATE_").lower() for each in status.nodes)
    yield from cluster_metrics(
        workers=Counter((state,) for state in states),
        conditions={
            (host, kind_name(each), peer, subject_of(each)): 1
            for each, host, peer, _ in own_conditions(status.nodes)
        },
        rotations_due_s={(each.name,): seconds(each.scope.due_at) for each in status.keys},
        waiting={(each.name,): len(each.waiting_for) for each in status.keys},
    )


def _host_metrics(host: HostReading) -> Iterator[Metric]:
    states = {(state,): count for state, count in host.tasks.items()}
    yield labelled(GaugeMetricFamily, "swarmnet_worker_tasks", "Tasks on this node.", ("state",), states)
    dropped = {(key,): sum(host.kernel.get(name, 0) for name in names) for key, names in _PLAINTEXT.items()}
    yield labelled(
        CounterMetricFamily,
        "swarmnet_plaintext_dropped",
        "Plaintext packets dropped by the guards of encrypted networks.",
        ("direction",),
        dropped,
    )
    errors = {(name,): count for name, count in host.kernel.items() if name.startswith("Xfrm")}
    help_ = "Packets that IPsec dropped, by kernel counter name."
    yield labelled(CounterMetricFamily, "swarmnet_xfrm_errors", help_, ("name",), errors)
    hits = {(name,): count for name, count in host.dns_limits.items()}
    help_ = "Times that a task's DNS queries hit a limit."
    yield labelled(CounterMetricFamily, "swarmnet_dns_limit_hits", help_, ("limit",), hits)
    drops = {(name,): count for name, count in host.quota_drops.items()}
    help_ = "Packets of tasks or published ports that a quota dropped."
    yield labelled(CounterMetricFamily, "swarmnet_quota_dropped_packets", help_, ("quota",), drops)
    help_ = "Entries in the fullest conntrack table: the host's, the routing mesh's or a task's."
    yield GaugeMetricFamily("swarmnet_conntrack_entries", help_, host.conntrack.entries)
    help_ = "The limit of each conntrack table (nf_conntrack_max)."
    yield GaugeMetricFamily("swarmnet_conntrack_entries_limit", help_, host.conntrack.limit)
    help_ = "Packets that the kernel dropped, and flows that it evicted, for lack of conntrack entries."
    yield CounterMetricFamily("swarmnet_conntrack_drops", help_, host.conntrack.drops)
    help_ = "Packets dropped because their client is not among a published port's sources."
    yield CounterMetricFamily("swarmnet_port_denied_packets", help_, host.port_denials)
    help_ = "Addresses that an egress rule allowed by name, and that were evicted at a limit."
    yield CounterMetricFamily("swarmnet_egress_evicted_addresses", help_, host.egress_evictions)
    yield from _tunnel_metrics(host.tunnels)
    yield from _policy_metrics(host.policy)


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
