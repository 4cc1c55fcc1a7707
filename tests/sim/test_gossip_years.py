"""Skipping quiet time does not change the simulation's statistics.

20% loss gives enough events to compare, and a tiny suspicion timeout causes false deaths.
"""

from math import sqrt
from statistics import mean, stdev

import pytest
from tests.sim.cluster import Cluster
from tests.sim.gossip_years import Years

from swarmnet.core.network.gossip.timing import Timing

pytestmark = pytest.mark.extended
NODES = 10
LOSS = 0.2
HASTY = Timing(suspicion_s=0.0003)
SIGMAS = 3.0


class Seen:
    """`lasted` holds the length in seconds of each period in which any node was suspected."""

    def __init__(self) -> None:
        self.lasted: list[float] = []

    def run(self, cluster: Cluster, seconds: float) -> None:
        views = [member for node in cluster.nodes.values() for member in node.core._swim.members]

        def suspected() -> bool:
            return any(member.suspicion is not None for member in views)

        end = cluster.now + seconds
        while cluster.now < end and cluster.run(end - cluster.now, suspected):
            since = cluster.now
            assert cluster.run(60.0, lambda: not suspected())
            self.lasted.append(cluster.now - since)


def test_skipping_finds_the_same_suspicions_refutations_and_deaths() -> None:
    seen = plainly, skipping = Seen(), Seen()
    plain, skipped = (Years(1, NODES, LOSS, HASTY, each.run) for each in seen)
    plain.live(1200.0)
    for _ in range(60):
        skipped.skip()
    both = (plain, skipped)
    assert alike([years.refutations for years in both], both)
    assert alike([years.deaths for years in both], both)
    assert min(years.deaths for years in both) > 10
    apart = abs(mean(plainly.lasted) - mean(skipping.lasted))
    assert apart < SIGMAS * sqrt(sum(stdev(each.lasted) ** 2 / len(each.lasted) for each in seen))


def test_packet_loss_alone_fails_the_chosen_probe() -> None:
    years = Years(1, 25, 0.05)
    for _ in range(40):
        years.skip()
    assert 38 <= years.refutations <= 42
    assert years.deaths == 0


def alike(counts: list[int], years: tuple[Years, ...]) -> bool:
    """Report whether two event counts are consistent with one Poisson rate per node-hour."""
    rates = [count / each.node_hours for count, each in zip(counts, years, strict=True)]
    errors = [count / each.node_hours**2 for count, each in zip(counts, years, strict=True)]
    return abs(rates[0] - rates[1]) < SIGMAS * sqrt(sum(errors))
