"""A worker is cut off until it holds all others for dead, and they it; soon after its return all is well."""

from __future__ import annotations

from functools import partial

import pytest
from tests.sim.cluster import Cluster

from swarmnet.core.network.gossip.members import State

pytestmark = pytest.mark.slow
RETURNED_WITHIN_S = 30.0
TOLD_WITHIN_S = 0.05
"""A few ways there and back, and far less than the time between two probes."""


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize("cut_off_s", [20.0, 35.0, 60.0])
def test_who_was_cut_off_and_the_others_find_each_other(size: int, cut_off_s: float) -> None:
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
def test_what_ended_while_a_worker_was_cut_off_does_not_come_back_with_it(size: int) -> None:
    """Others would lead connections to it. The same goes for what the worker missed of them."""
    for seed in range(1, 11):
        cluster = Cluster(seed, size)
        for number in range(size):
            cluster.publish(f"n{number:03}", f"10.0.0.{number + 1}", f"10.0.1.{number + 1}")
        assert cluster.converges(5.0), f"SEED={seed}"
        cluster.wire.cut = lambda source, target: "n001" in (source, target)
        for number in (0, 1):
            cluster.publish(f"n{number:03}", f"10.0.0.{number + 1}")
        assert cluster.run(60.0, partial(_is_given_up, cluster, "n001")), f"SEED={seed}"
        cluster.wire.cut = None
        assert cluster.run(RETURNED_WITHIN_S, cluster.agree_on_members), f"SEED={seed}"
        assert cluster.run(TOLD_WITHIN_S, cluster.agree_on_endpoints), f"SEED={seed}"


def _is_given_up(cluster: Cluster, name: str) -> bool:
    others = (node.core.members() for each, node in cluster.nodes.items() if each != name)
    return all(rumor.state is State.DEAD for members in others for rumor in members if rumor.node_id == name)
