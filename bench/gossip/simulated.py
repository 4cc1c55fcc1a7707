"""The simulated cases of bench/gossip: the protocol in memory, at sizes and durations beyond sockets."""

from dataclasses import dataclass
from math import log2
from typing import Final

from bench.report import Report, Target
from tests.sim.cluster import Cluster, Node, settled
from tests.sim.gossip_wire import Wire
from tests.sim.gossip_years_runner import Span, live, live_all

from swarmnet.core.network.gossip.outbox import EndpointsChanged, Event

FEW: Final = 25
SMALL: Final = 100
LARGE: Final = 1000
_UDP_BYTES: Final = 28


@dataclass(frozen=True, slots=True)
class LargeResults:
    """The results of a large cluster: idle bytes/s per node, and the hop counts of updates."""

    idle_bytes_s: float
    hops: list[float]
    hops_under_faults: list[float]


def measure_simulated(report: Report, *, quick: bool) -> None:
    size, small, idle_s, updates = (200, SMALL, 5.0, 3) if quick else (LARGE, SMALL, 10.0, 10)
    if report.smoke:
        size, small, idle_s, updates = 8, 4, 1.0, 1
    spread = measure_large(size, idle_s, updates)
    small_bytes_s = idle_bytes_s(settled(small, 1), idle_s if report.smoke else 10.0)
    max_hops = log2(size) + 4
    case = f"simulated, one update at all of {size} nodes"
    report.figure(case, "hops", spread.hops, Target(max_hops, of="max"))
    report.figure(
        f"{case}, 5% loss, 1% just died", "hops", spread.hops_under_faults, Target(2 * max_hops, of="max")
    )
    report.figure(f"simulated, idle, a node of {size}", "bytes/s", [spread.idle_bytes_s])
    case = f"simulated, idle: bytes of a node of {size} / of one of {small}"
    report.figure(case, "ratio", [spread.idle_bytes_s / small_bytes_s], Target(1.1))
    measure_deaths(report, size, quick=quick)


def measure_deaths(report: Report, size: int, *, quick: bool) -> None:
    """Count live nodes that were declared dead. The simulation skips quiet periods (see gossip_years)."""
    years = [Span(seed, FEW, 0.05, 50_000) for seed in range(1, 2 if quick else 21)]
    hour = [Span(seed, size, 0.1, size / 4) for seed in range(1, 2 if quick else 5)]
    if report.smoke:
        years, hour = [Span(1, 4, 0.05, 0.01)], [Span(1, size, 0.1, 0.01)]
    outcomes = {
        each.span: each for each in (map(live, hour + years) if report.smoke else live_all(hour + years))
    }
    for spans in (years, hour):
        hours = sum(outcomes[span].node_hours for span in spans)
        case = f"simulated, {spans[0].nodes} nodes, {spans[0].loss:.0%} loss, {hours:,.0f} node-hours"
        report.figure(
            case, "false deaths", [sum(outcomes[span].deaths for span in spans)], Target(0, of="max")
        )


def measure_large(size: int, idle_s: float, updates: int) -> LargeResults:
    cluster = settled(size, 1)
    idle = idle_bytes_s(cluster, idle_s)
    hops = [update_hops(cluster, number) for number in range(updates)]
    cluster.wire = Wire(loss=0.05)
    for name in sorted(cluster.nodes)[:: size // max(size // 100, 1)]:
        cluster.crash(name)
    under_faults = [update_hops(cluster, updates + number) for number in range(updates)]
    return LargeResults(idle, hops, under_faults)


def idle_bytes_s(cluster: Cluster, seconds: float) -> float:
    """Return the bytes per second that an idle node sends, including UDP and IP headers."""
    before = cluster.sent_bytes + _UDP_BYTES * cluster.sent
    cluster.run(seconds)
    return (cluster.sent_bytes + _UDP_BYTES * cluster.sent - before) / seconds / len(cluster.nodes)


def update_hops(cluster: Cluster, number: int) -> float:
    """Publish an update, and return the most hops by which it first reached any node, by datagram or sync.

    Return the number of nodes if some node never receives it.
    """
    origin = sorted(cluster.nodes)[-1 - number]
    hops: dict[str, float] = {origin: 0}

    def on_event(node: Node, event: Event) -> None:
        if isinstance(event, EndpointsChanged) and node.name not in hops:
            hops[node.name] = hops[cluster.speaker] + 1

    before, cluster.on_event = cluster.on_event, on_event
    cluster.publish(origin, f"10.1.{number // 250}.{number % 250 + 1}")
    cluster.run(30.0, until=lambda: len(hops) == len(cluster.nodes))
    cluster.on_event = before
    cluster.run(2.0)
    return max(hops.values()) if len(hops) == len(cluster.nodes) else float(len(cluster.nodes))
