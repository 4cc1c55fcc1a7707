"""Gossip switches to pair keys without losing members, and keeps working with 0.1.0 nodes."""

from tests.sim.cluster import NETWORK, Cluster, paired_epochs

from swarmnet.core.network.gossip.limits import MAX_OWN_DELTAS
from swarmnet.core.network.gossip.outbox import MemberDown
from swarmnet.core.network.gossip.pairing import COMMON, PAIRED
from swarmnet.core.network.keys.epochs import Epochs


def set_epochs(cluster: Cluster, epochs: Epochs) -> None:
    """Give the nodes new epochs one by one, as the managers' streams do."""
    cluster.gossip = epochs
    for name in sorted(cluster.nodes):
        node = cluster.nodes[name]
        node.core.set_epochs(epochs)
        cluster.settle(node)
        cluster.run(0.05)


def forms(cluster: Cluster, seconds: float) -> dict[int, int]:
    """Run the cluster and count its datagrams by form."""
    counts = {COMMON: 0, PAIRED: 0}

    def count(source: str, target: str, payload: bytes) -> None:
        del source, target
        counts[payload[0] >> 4] += 1

    cluster.on_datagram = count
    cluster.run(seconds)
    cluster.on_datagram = None
    return counts


def losses(cluster: Cluster) -> list[object]:
    return [
        each for node in cluster.nodes.values() for _, each in node.events if isinstance(each, MemberDown)
    ]


def test_rotation_to_pair_keys_loses_no_member() -> None:
    cluster = Cluster(3, 8, gossip=paired_epochs(1, since=2))
    cluster.publish("n001", "10.0.1.3")
    assert cluster.converges(3.0)
    assert forms(cluster, 3.0)[PAIRED] == 0
    set_epochs(cluster, paired_epochs(1, 2, since=2, current=1))
    cluster.run(2.0)
    assert forms(cluster, 2.0)[PAIRED] == 0
    set_epochs(cluster, paired_epochs(1, 2, since=2))
    assert forms(cluster, 3.0)[COMMON] == 0
    set_epochs(cluster, paired_epochs(2, since=2))
    cluster.publish("n002", "10.0.2.3")
    assert cluster.converges(1.0)
    cluster.crash("n003")
    cluster.start("n003")
    assert cluster.converges(3.0)
    assert forms(cluster, 3.0)[COMMON] == 0
    assert losses(cluster) == []


def test_node_without_a_pair_key_works_with_paired_nodes() -> None:
    cluster = Cluster(3, 6, gossip=paired_epochs(1, unpaired=["n002"]), unpaired=["n002"])
    cluster.publish("n002", "10.0.2.3")
    cluster.publish("n001", "10.0.1.3")
    assert cluster.converges(3.0)
    counts = forms(cluster, 5.0)
    assert counts[COMMON]
    assert counts[PAIRED]
    cluster.crash("n002")
    cluster.start("n002")
    assert cluster.converges(5.0)
    cluster.crash("n004")
    cluster.start("n004")
    assert cluster.converges(5.0)
    assert len(cluster.nodes["n002"].core.endpoints(NETWORK)) == 1
    assert losses(cluster) == []


def test_signed_deltas_reach_a_late_joiner_through_other_nodes() -> None:
    """The number of signed deltas that each node keeps stays bounded."""
    cluster = Cluster(6, 5, gossip=paired_epochs(1))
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
    cluster = Cluster(4, 8, gossip=paired_epochs(1))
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
    cluster = Cluster(4, 8, gossip=paired_epochs(1))
    assert cluster.converges(3.0)
    cluster.crash("n005")
    assert cluster.run(5.0, lambda: losses(cluster) == [MemberDown("n005", left=False)] * 7)


def test_paired_cluster_converges_under_packet_loss() -> None:
    cluster = Cluster(5, 12, gossip=paired_epochs(1))
    cluster.wire.loss = 0.1
    for number in range(12):
        cluster.publish(f"n{number:03}", f"10.0.{number}.3")
    assert cluster.converges(10.0)
