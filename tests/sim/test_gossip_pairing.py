"""Signed rumors and deltas reach the nodes that do not hear them from their authors."""

from tests.sim.cluster import NETWORK, Cluster

from swarmnet.core.network.gossip.limits import MAX_OWN_DELTAS
from swarmnet.core.network.gossip.outbox import MemberDown


def losses(cluster: Cluster) -> list[object]:
    return [
        each for node in cluster.nodes.values() for _, each in node.events if isinstance(each, MemberDown)
    ]


def test_signed_deltas_reach_a_late_joiner_through_other_nodes() -> None:
    """The number of signed deltas that each node keeps stays bounded."""
    cluster = Cluster(6, 5)
    assert cluster.converges(3.0)
    for number in range(120):
        cluster.publish("n001", *(f"10.0.1.{last + 3}" for last in range(number % 7, 12)))
        cluster.run(0.05)
    cluster.publish("n001", "10.0.1.99", "10.0.1.3")
    assert cluster.converges(5.0)
    cluster.wire.cut = lambda one, other: {one, other} == {"n001", "n004"}
    cluster.crash("n004")
    cluster.start("n004")
    assert cluster.run(5.0, lambda: len(cluster.nodes["n004"].core.endpoints(NETWORK)) == 2)
    kept = [len(node.core._networks[NETWORK]._signed_deltas["n001"]) for node in cluster.nodes.values()]
    assert max(kept) < 3 * MAX_OWN_DELTAS


def test_relayed_leave_is_accepted_by_all() -> None:
    cluster = Cluster(4, 8)
    assert cluster.converges(3.0)
    node = cluster.nodes["n005"]
    node.core.leave(node.clock.read(cluster.now))
    cluster.settle(node)
    cluster.run(0.5)
    cluster.crash("n005")
    cluster.run(3.0)
    assert losses(cluster) == [MemberDown("n005", left=True)] * 7
    cluster.start("n005")
    assert cluster.converges(3.0)


def test_failed_node_is_declared_dead_by_all() -> None:
    cluster = Cluster(4, 8)
    assert cluster.converges(3.0)
    cluster.crash("n005")
    assert cluster.run(5.0, lambda: losses(cluster) == [MemberDown("n005", left=False)] * 7)


def test_cluster_converges_under_packet_loss() -> None:
    cluster = Cluster(5, 12)
    cluster.wire.loss = 0.1
    for number in range(12):
        cluster.publish(f"n{number:03}", f"10.0.{number}.3")
    assert cluster.converges(10.0)
