"""Simulations of whole gossip clusters with fake clocks and random faults.

A failing run prints its seed, and `make sim SEED=<seed>` reproduces it.
"""

import os
from random import Random

import pytest
from tests.sim.cluster import NETWORK, Clock, Cluster, scope_epochs, set_keys, signed
from tests.sim.gossip_runner import run_all
from tests.sim.gossip_simulation import run

from swarmnet.core.network.gossip.outbox import MemberDown
from swarmnet.core.network.gossip.timing import Timing

SEEDS = [int(os.environ["SEED"])] if "SEED" in os.environ else list(range(1, 9))
SIMULATION_SEEDS = range(1, 31)


def all_declared_dead(cluster: Cluster, name: str) -> bool:
    down = MemberDown(name, left=False)
    return all(down in (event for _, event in node.events) for node in cluster.nodes.values())


@pytest.mark.timeout(1800)
@pytest.mark.extended
def test_cluster_converges_without_leaks_after_random_faults() -> None:
    """gossip_simulation.py defines the faults and invariants. `make sim` runs more seeds."""
    outcomes = [each for some in run_all(25, SIMULATION_SEEDS) for each in some]
    bad = [f"make sim NODES=25 SEED={each.seed}: {each.violation}" for each in outcomes if each.violation]
    assert len(outcomes) == len(SIMULATION_SEEDS)
    assert bad == []


def test_simulation_is_reproducible() -> None:
    assert run(7, 10) == run(7, 10) != run(8, 10)


@pytest.mark.parametrize("seed", SEEDS[:2])
@pytest.mark.slow
def test_hundred_nodes_started_together_converge_quickly(seed: int) -> None:
    cluster = Cluster(seed, seeds=0)
    names = [f"n{number:03}" for number in range(100)]
    for name in names:
        cluster.start(name)
    for number, name in enumerate(names):
        after = [names[(number + step) % len(names)] for step in (1, 2, 3)]
        set_keys(cluster.nodes[name].core, name, after)
        cluster.nodes[name].core.join([(each, cluster.nodes[each].address) for each in after])
        cluster.settle(cluster.nodes[name])
    assert cluster.converges(2.5), f"SEED={seed}"


def test_table_comparisons_are_rate_limited_under_load() -> None:
    cluster = Cluster(1, 10)
    cluster.run(4.0)
    before = compared(cluster)
    for number in range(300):
        cluster.publish(f"n{number % 10:03}", f"10.0.{number // 250}.{number % 250 + 1}")
        cluster.run(0.01)
    assert compared(cluster) - before <= 10  # once per node in these 3 s, despite three pings each
    assert cluster.converges(1.0)


def compared(cluster: Cluster) -> int:
    return sum(node.core.counters().get("tables_compared", 0) for node in cluster.nodes.values())


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_healthy_lan_has_no_failures_and_little_traffic(seed: int) -> None:
    cluster = Cluster(seed, 30)
    assert cluster.converges(1.0), f"SEED={seed}"
    cluster.run(5.0)
    before, since = cluster.sent, cluster.now
    cluster.run(60.0)
    per_node_s = (cluster.sent - before) / (cluster.now - since) / 30
    assert per_node_s < 2.2, f"SEED={seed}: {per_node_s} datagrams a second"
    down = [e for node in cluster.nodes.values() for _, e in node.events if isinstance(e, MemberDown)]
    assert down == [], f"SEED={seed}"


@pytest.mark.parametrize("seed", SEEDS)
def test_endpoint_spreads_in_milliseconds_and_failure_in_seconds(seed: int) -> None:
    cluster = Cluster(seed, 5)
    assert cluster.converges(1.0)
    cluster.run(3.0)
    started = cluster.now
    cluster.publish("n001", "10.0.1.3")
    assert cluster.run(1.0, cluster.agree_on_endpoints)
    assert cluster.now - started < 0.05, f"SEED={seed}"
    started = cluster.now
    cluster.crash("n001")
    assert cluster.run(15.0, lambda: all_declared_dead(cluster, "n001")), f"SEED={seed}"
    assert cluster.now - started < 4.0, f"SEED={seed}: {cluster.now - started:.1f} s"


@pytest.mark.parametrize("seed", SEEDS)
def test_restarted_node_rejoins_quickly(seed: int) -> None:
    """This holds both before and after the node was declared dead."""
    for away_s in (0.05, 20.0):
        cluster = Cluster(seed, 5)
        cluster.publish("n002", "10.0.1.3", "10.0.1.4")
        assert cluster.converges(1.0)
        cluster.crash("n002")
        cluster.run(away_s)
        started = cluster.now
        cluster.start("n002", published=(signed("n002", "10.0.1.4"),))
        assert cluster.run(5.0, cluster.agree), f"SEED={seed}"
        assert cluster.now - started < 1.5, f"SEED={seed}: {cluster.now - started:.2f} s"


@pytest.mark.parametrize("seed", SEEDS[:3])
def test_a_lost_update_is_repaired_by_the_vectors(seed: int) -> None:
    cluster = Cluster(seed, 6)
    assert cluster.converges(1.0)
    cluster.wire.loss = 1.0
    cluster.publish("n000", "10.0.1.3")
    cluster.run(0.9)
    cluster.wire.loss = 0.0
    assert cluster.converges(10.0), f"SEED={seed}"


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_a_key_rotation_loses_nothing(seed: int) -> None:
    """Nodes get each rotation step at different times, while endpoints keep changing."""
    cluster = Cluster(seed, 6)
    assert cluster.converges(1.0)
    steps = (
        scope_epochs(NETWORK, 1, 2, current=1),
        scope_epochs(NETWORK, 1, 2, current=2),
        scope_epochs(NETWORK, 2),
    )
    for number, keys in enumerate(steps):
        for index, name in enumerate(sorted(cluster.nodes)):
            cluster.nodes[name].core.set_epochs(keys)
            cluster.publish("n000", f"10.0.{number}.{index + 1}")
            assert cluster.run(1.0, cluster.agree_on_endpoints), f"SEED={seed}"
            cluster.run(0.2)
    refused = [c.core.counters().get("dropped_unknown_epoch", 0) for c in cluster.nodes.values()]
    assert refused == [0] * 6


@pytest.mark.slow
def test_sixty_nodes_learn_of_an_endpoint_and_a_failure_quickly() -> None:
    cluster = Cluster(SEEDS[0], 60)
    assert cluster.converges(5.0)
    cluster.run(3.0)
    cluster.publish("n007", "10.0.1.3")
    assert cluster.run(0.2, cluster.agree_on_endpoints)
    cluster.crash("n007")
    assert cluster.run(3.5, lambda: all_declared_dead(cluster, "n007"))


@pytest.mark.slow
def test_no_false_deaths_under_packet_loss() -> None:
    """10% of datagrams are lost, for long enough that each node probes every other one ten times."""
    cluster = Cluster(SEEDS[0], 20)
    assert cluster.converges(5.0)
    cluster.wire.loss = 0.1
    cluster.run(200.0)
    down = [e for node in cluster.nodes.values() for _, e in node.events if isinstance(e, MemberDown)]
    assert down == []


def test_partition_heals_after_dead_members_were_forgotten() -> None:
    """The seeds from the managers are still retried after the dead members have expired."""
    timing = Timing(dead_keep_s=5.0, cleanup_period_s=1.0)
    cluster = Cluster(SEEDS[0], 10, timing)
    cluster.publish("n001", "10.0.1.1")
    cluster.publish("n008", "10.0.1.8")
    assert cluster.converges(5.0)
    low = {f"n{index:03}" for index in range(5)}
    cluster.wire.cut = lambda source, target: (source in low) is not (target in low)
    cluster.run(20.0)
    assert {m.node_id for m in cluster.nodes["n001"].core.members()} == low
    assert cluster.nodes["n001"].core.endpoints(NETWORK) == ()
    cluster.wire.cut = None
    assert cluster.converges(30.0)


def test_clock_offsets_and_drift_do_no_harm() -> None:
    cluster = Cluster(SEEDS[0])
    random = Random(1)
    cluster.peers = frozenset(f"n{index:03}" for index in range(12))
    for name in sorted(cluster.peers):
        off_ms = random.randint(-7_200_000, 7_200_000)
        cluster.clocks[name] = Clock(random.uniform(0, 1e7), random.uniform(0.98, 1.02), off_ms)
        cluster.start(name)
    for number, name in enumerate(sorted(cluster.peers)):
        cluster.publish(name, f"10.0.1.{number + 1}")
    assert cluster.converges(5.0)
    cluster.crash("n003")
    cluster.run(5.0)
    cluster.start("n003", published=(signed("n003", "10.0.2.1"),))
    assert cluster.converges(5.0)


@pytest.mark.slow
def test_joining_node_gets_a_large_table_immediately() -> None:
    cluster = Cluster(SEEDS[0], 4)
    for number, name in enumerate(sorted(cluster.nodes)):
        cluster.publish(name, *(f"10.0.{number}.{last}" for last in range(1, 250)))
    assert cluster.converges(10.0)
    cluster.crash("n003")
    cluster.run(5.0)
    cluster.start("n003")
    assert cluster.run(0.1, cluster.agree_on_endpoints)


def test_the_same_seed_gives_the_same_run() -> None:
    def trace(seed: int) -> list[tuple[float, str, str, bytes]]:
        cluster = Cluster(seed)
        seen: list[tuple[float, str, str, bytes]] = []
        cluster.on_datagram = lambda *each: seen.append((cluster.now, *each))
        cluster.peers = frozenset({"n000", "n001", "n002"})
        for name in sorted(cluster.peers):
            cluster.start(name)
        cluster.publish("n001", "10.0.1.3")
        cluster.run(5.0)
        return seen

    assert trace(3) == trace(3) != trace(4)
