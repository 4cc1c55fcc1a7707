"""A worker is partitioned until both sides declare each other dead, and the cluster recovers afterwards."""

from functools import partial

import pytest
from tests.sim.cluster import Cluster

from swarmnet.core.network.gossip.members import State

pytestmark = pytest.mark.slow
RETURNED_WITHIN_S = 30.0
REPAIRED_WITHIN_S = 0.05
"""A few round trips, and far less than a probe period."""


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize("cut_off_s", [20.0, 35.0, 60.0])
def test_partitioned_worker_rejoins(size: int, cut_off_s: float) -> None:
    for seed in range(1, 21):
        cluster = Cluster(seed, size)
        for number in range(size):
            cluster.publish(f"n{number:03}", f"10.0.0.{number + 1}")
        assert cluster.converges(5.0), f"SEED={seed}"
        cluster.wire.cut = lambda source, target: "n001" in (source, target)
        cluster.run(cut_off_s)
        cluster.wire.cut = None
        assert cluster.converges(RETURNED_WITHIN_S), f"SEED={seed}: {cluster.alive('n001')}"


@pytest.mark.parametrize("size", [2, 5, 20])
def test_endpoints_removed_during_a_partition_do_not_return(size: int) -> None:
    """Otherwise connections would be sent to them. This holds on both sides of the partition."""
    for seed in range(1, 11):
        cluster = Cluster(seed, size)
        for number in range(size):
            cluster.publish(f"n{number:03}", f"10.0.0.{number + 1}", f"10.0.1.{number + 1}")
        assert cluster.converges(5.0), f"SEED={seed}"
        cluster.wire.cut = lambda source, target: "n001" in (source, target)
        for number in (0, 1):
            cluster.publish(f"n{number:03}", f"10.0.0.{number + 1}")
        assert cluster.run(60.0, partial(_is_declared_dead, cluster, "n001")), f"SEED={seed}"
        cluster.wire.cut = None
        assert cluster.run(RETURNED_WITHIN_S, cluster.agree_on_members), f"SEED={seed}"
        assert cluster.run(REPAIRED_WITHIN_S, cluster.agree_on_endpoints), f"SEED={seed}"


def _is_declared_dead(cluster: Cluster, name: str) -> bool:
    others = (node.core.members() for each, node in cluster.nodes.items() if each != name)
    return all(rumor.state is State.DEAD for members in others for rumor in members if rumor.node_id == name)
