"""The manager's Prometheus metrics: Raft, event loop lag and swarm objects."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from typing import Any, TypeVar

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import ServiceHealth
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S
from swarmnet.core.network.faults.conditions import current, kind_name, subject_of
from swarmnet.core.orchestrator.service_health import is_problem
from swarmnet.core.orchestrator.service_view import service_view
from swarmnet.core.orchestrator.slots.volumes.waits import waiting_tasks
from swarmnet.core.orchestrator.task_table import all_tasks
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import seconds
from swarmnet.host.daemon.cluster_metrics import cluster_metrics
from swarmnet.host.daemon.metrics import labelled
from swarmnet.manager.lag import LoopLag
from swarmnet.manager.raft.status import Histogram, RaftMetrics, RaftStatus
from swarmnet.manager.raft.storage.directory import Sizes
from swarmnet.manager.slices import in_slices

K = TypeVar("K", bound=tuple[str, ...])


@dataclass(frozen=True, slots=True)
class RaftReading:
    """Raft's values for one metrics scrape. `reachable` says, by id, whether each peer is connected."""

    status: RaftStatus
    sizes: Sizes
    metrics: RaftMetrics
    reachable: Mapping[str, bool]


@dataclass(frozen=True, slots=True)
class SwarmReading:
    """The swarm's values for one scrape. Times are Unix seconds.

    Workers and tasks are counted by state. Rotation due times and the number of nodes yet to acknowledge are
    by key scope, and certificate expiry times by hostname. `lifetime_s` is that of newly issued certificates.
    """

    workers: Mapping[tuple[str], int]
    tasks: Mapping[tuple[str], int]
    rotations_due_s: Mapping[tuple[str], float]
    waiting: Mapping[tuple[str], int]
    certificates_end_s: Mapping[tuple[str], float]
    lifetime_s: float
    conditions: Mapping[tuple[str, str, str, str], int] = field(default_factory=dict)
    waiting_slots: Mapping[tuple[str], int] = field(default_factory=dict)
    service_problems: Mapping[tuple[str, str], int] = field(default_factory=dict)


async def read_swarm(state: State, waiting_for: Callable[[str], Sequence[str]], now_s: float) -> SwarmReading:
    """Collect the swarm's metric values from the local state, yielding to the event loop in between.

    `waiting_for` returns the nodes that a scope's rotation waits for, which only the leader knows.
    """
    workers: Counter[int] = Counter()
    ends: dict[tuple[str], float] = {}
    async for node in in_slices(list(state.all(types.Node))):
        workers[node.state] += node.role == types.ROLE_WORKER
        if node.HasField("certificate_expires_at"):
            ends[node.hostname,] = seconds(node.certificate_expires_at)
    tasks: Counter[int] = Counter()
    unreachable: Counter[tuple[str]] = Counter()
    async for task in in_slices(all_tasks(state)):
        if task.unreachable:
            unreachable["unreachable",] += 1
        else:
            tasks[task.state] += 1
    due: dict[tuple[str], float] = {}
    waiting: dict[tuple[str], int] = {}
    async for scope in in_slices(list(state.all(types.KeyScope))):
        network = state.get(types.Network, scope.meta.id)
        name = network.name if network is not None else scope.meta.id
        waiting[name,] = len(waiting_for(scope.meta.id))
        if scope.HasField("due_at"):
            due[name,] = seconds(scope.due_at)
    services = (each for each in list(state.all(types.Service)) if each.spec.mounts or each.spec.stateful)
    slots = {(each.spec.name,): len(waiting_tasks(state, each)) async for each in in_slices(services)}
    return SwarmReading(
        service_problems={
            (each.spec.name, ServiceHealth.State.Name(health.state).removeprefix("STATE_").lower()): 1
            async for each in in_slices(list(state.all(types.Service)))
            if is_problem(health := service_view(state, each, now_s).health)
        },
        waiting_slots={name: count for name, count in slots.items() if count},
        workers=_by_state_name(types.NodeState, "NODE_STATE_", +workers),
        tasks=_by_state_name(types.TaskState, "TASK_STATE_", tasks) | unreachable,
        rotations_due_s=due,
        waiting=waiting,
        certificates_end_s=ends,
        lifetime_s=_lifetime_s(state.cluster()),
        conditions={
            (host, kind_name(each), peer, subject_of(each)): 1
            async for each, host, peer, _ in in_slices(current(list(state.all(types.Node))))
        },
    )


def _lifetime_s(cluster: types.Cluster | None) -> float:
    return (seconds(cluster.certificate_lifetime) if cluster is not None else 0) or CERTIFICATE_LIFETIME_S


def _by_state_name(kind: Any, prefix: str, counts: Mapping[int, int]) -> dict[tuple[str], int]:
    return {(str(kind.Name(state)).removeprefix(prefix).lower(),): count for state, count in counts.items()}


@dataclass(frozen=True, slots=True)
class Reading:
    """All values for one scrape, collected on the event loop and rendered on another thread.

    `raft`, `lag` and `swarm` are None outside a swarm and while locked. `refused` counts refused remote calls
    by error reason. The lag metrics are copied immediately, because the loop keeps updating them.
    """

    raft: RaftReading | None = None
    refused: Mapping[str, int] = field(default_factory=dict)
    locked: bool = False
    lag: InitVar[LoopLag | None] = None
    swarm: SwarmReading | None = None
    lag_metrics: tuple[Metric, ...] = field(init=False)

    def __post_init__(self, lag: LoopLag | None) -> None:
        object.__setattr__(self, "lag_metrics", () if lag is None else tuple(_lag_metrics(lag)))

    def not_ready_reason(self) -> str:
        """Return why this manager is not ready; empty if it is."""
        if self.locked:
            return "this manager is locked"
        if self.raft is None:
            return "this manager is not part of a swarm"
        return "" if self.raft.status.leader_id else "no manager leads"

    def families(self) -> Iterator[Metric]:
        refused = {(reason.lower(),): count for reason, count in self.refused.items()}
        help_ = "Calls from other hosts that were refused."
        yield labelled(CounterMetricFamily, "swarmnet_refused_calls", help_, ("reason",), refused)
        yield from self.lag_metrics
        if self.raft is not None:
            yield from _status_metrics(self.raft.status)
            yield from _disk_metrics(self.raft)
            yield from _peer_metrics(self.raft)
            yield from _activity_metrics(self.raft.metrics)
        if self.swarm is not None:
            yield from _swarm_metrics(self.swarm)


def _swarm_metrics(swarm: SwarmReading) -> Iterator[Metric]:
    def gauges(name: str, help_: str, labels: tuple[str, ...], values: Mapping[K, float]) -> Metric:
        return labelled(GaugeMetricFamily, f"swarmnet_{name}", help_, labels, values)

    ends_s = swarm.certificates_end_s
    yield from cluster_metrics(
        workers=swarm.workers,
        conditions=swarm.conditions,
        rotations_due_s=swarm.rotations_due_s,
        waiting=swarm.waiting,
    )
    yield gauges("tasks", "Tasks of the swarm; `unreachable` on a silent node.", ("state",), swarm.tasks)
    yield gauges(
        "waiting_slots", "Slots that wait for their data or its node.", ("service",), swarm.waiting_slots
    )
    yield gauges(
        "service_problem",
        "1 while `swarmnet status` reports the service, which is `starting` or `broken`.",
        ("service", "state"),
        swarm.service_problems,
    )
    yield gauges("certificate_expiry_timestamp_seconds", "Certificate expiry time.", ("node",), ends_s)
    yield GaugeMetricFamily(
        "swarmnet_certificate_lifetime_seconds",
        "Lifetime of newly issued certificates.",
        value=swarm.lifetime_s,
    )


def _lag_metrics(lag: LoopLag) -> Iterable[Metric]:
    late_s, working_s = lag.longest_s()
    yield GaugeMetricFamily(
        "swarmnet_event_loop_lag_max_seconds", "Longest event loop delay in 10 s.", value=late_s
    )
    yield GaugeMetricFamily(
        "swarmnet_event_loop_busy_max_seconds",
        "Longest event loop delay in 10 s, excluding CPU time used by other processes.",
        value=working_s,
    )
    yield _histogram("event_loop_lag_seconds", "Event loop delay per tick.", lag.late, of="")


def _status_metrics(status: RaftStatus) -> Iterable[Metric]:
    yield _gauge("term", "Raft's term.", status.term)
    yield _gauge("is_leader", "1 while this manager leads.", status.leads)
    yield _gauge("has_leader", "1 while a leader is known.", status.leader_id is not None)
    yield _gauge("commit_index", "Index of the last committed entry.", status.commit_index)
    yield _gauge("applied_index", "Index of the last applied entry.", status.applied_index)
    yield _gauge("last_index", "Index of the last entry in the journal.", status.last_index)
    yield _gauge("journal_entries", "Entries in the journal.", status.journal_entries)
    yield _gauge("snapshot_index", "Last index in the snapshot, 0 without one.", status.snapshot_index)


def _disk_metrics(raft: RaftReading) -> Iterable[Metric]:
    yield _gauge("journal_bytes", "Size of the journal on disk.", raft.sizes.journal_bytes)
    yield _gauge("snapshot_bytes", "Size of the snapshot on disk.", raft.sizes.snapshot_bytes)


def _peer_metrics(raft: RaftReading) -> Iterable[Metric]:
    reachable = GaugeMetricFamily(
        "swarmnet_raft_peer_reachable", "1 while connected to that manager.", labels=["node"]
    )
    for node_id, up in raft.reachable.items():
        reachable.add_metric([node_id], up)
    yield reachable
    lag = GaugeMetricFamily(
        "swarmnet_raft_peer_lag_entries",
        "Entries that the manager has not acknowledged; reported by the leader only.",
        labels=["node"],
    )
    for node_id, index in raft.status.matched.items():
        lag.add_metric([node_id], max(0, raft.status.last_index - index))
    yield lag


def _activity_metrics(metrics: RaftMetrics) -> Iterable[Metric]:
    yield _counter("elections", "Elections that this manager started.", metrics.elections)
    yield _counter("leader_changes", "Leader changes seen by this manager.", metrics.leader_changes)
    yield _counter("proposals_failed", "Proposals that failed or were refused.", metrics.failed)
    yield _histogram(
        "commit_duration_seconds", "Time from proposal to apply, on the leader.", metrics.commits
    )
    yield _histogram(
        "journal_sync_duration_seconds", "Time to encrypt, write and sync the journal.", metrics.syncs
    )


def _gauge(name: str, help_: str, value: float) -> Metric:
    return GaugeMetricFamily(f"swarmnet_raft_{name}", help_, value=value)


def _counter(name: str, help_: str, value: float) -> Metric:
    return CounterMetricFamily(f"swarmnet_raft_{name}", help_, value=value)


def _histogram(name: str, help_: str, histogram: Histogram, of: str = "raft_") -> Metric:
    counts, total = list(histogram.counts), 0
    buckets: list[tuple[str, float]] = []
    for bound, count in zip([*map(str, histogram.bounds_s), "+Inf"], counts, strict=True):
        total += count
        buckets.append((bound, total))
    return HistogramMetricFamily(f"swarmnet_{of}{name}", help_, buckets=buckets, sum_value=histogram.sum_s)
