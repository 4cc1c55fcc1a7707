"""Receipts and the first rows of a network, in a simulated cluster. n000 withdraws, and n001 misbehaves."""

from math import inf

import pytest
from tests.sim.cluster import NETWORK, Cluster, sealer, settled, signed
from tests.sim.gossip_kernels import Kernels
from tests.sim.gossip_wire import groups

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.first_rows import FIRST_ROWS_WAIT_S
from swarmnet.core.network.gossip.outbox import ReceiptMissed
from swarmnet.core.network.gossip.receipts import RECEIPT_WAIT_S
from swarmnet.core.network.gossip.seal import receiver

AT_ONCE_S = 0.5
OTHERS = {"n000", "n002", "n003"}


@pytest.fixture
def kernels():
    cluster = settled(4, seed=3)
    made = Kernels(cluster, seed=3)
    for number, name in enumerate(sorted(cluster.nodes)):
        cluster.publish(name, *(f"10.0.{number}.{each}" for each in range(2, 6)))
    cluster.run(RECEIPT_WAIT_S + 1)
    return made


def withdraw(kernels, name="n000"):
    (first, _), *rest = kernels.cluster.nodes[name].published
    kernels.cluster.publish(name, *(str(each.ip) for each, _ in rest))
    return kernels.withdraw(name, first)


def wait_s(kernels, drain):
    assert kernels.cluster.run(2 * RECEIPT_WAIT_S, lambda: drain.ended_at is not None)
    return drain.ended_at - drain.began_at


def cut_off(kernels):
    kernels.cluster.wire.cut = groups({"n001"}, OTHERS)


def hang(kernels):
    kernels.hung.add("n001")


def crash(kernels):
    kernels.cluster.crash("n001")


def recover(kernels):
    cluster = kernels.cluster
    cluster.wire.cut, kernels.hung = None, set()
    kernels.wake(cluster.nodes.get("n001") or cluster.start("n001"))


def test_withdrawal_costs_a_question_and_a_receipt_for_each_peer(kernels):
    cluster, sent = kernels.cluster, []
    cluster.on_datagram = lambda *_: sent.append(cluster.now)
    cluster.run(10)
    idle = len(sent)
    drain = withdraw(kernels)
    assert wait_s(kernels, drain) < 0.1
    assert (drain.misled, drain.late) == ((), ())
    cluster.run(2)
    sent.clear()
    cluster.run(10)
    assert len(sent) == idle


@pytest.mark.parametrize("fault", [cut_off, hang, crash])
def test_peer_is_awaited_until_it_recovers(kernels, fault):
    fault(kernels)
    drain = withdraw(kernels)
    kernels.cluster.run(10)
    assert (drain.ended_at, drain.late) == (None, ("n001",))
    recover(kernels)
    assert wait_s(kernels, drain) < RECEIPT_WAIT_S
    assert drain.misled == ()


@pytest.mark.parametrize("fault", [cut_off, hang, crash])
def test_lost_peer_delays_the_swarm_once_and_counts_again_after_its_return(kernels, fault):
    fault(kernels)
    assert wait_s(kernels, withdraw(kernels)) == pytest.approx(RECEIPT_WAIT_S, abs=0.1)
    assert ReceiptMissed("n001") in [event for _, event in kernels.cluster.nodes["n000"].events]
    kernels.cluster.run(3)  # the time that gossip had needed to call it dead
    for name in sorted(OTHERS):
        assert wait_s(kernels, withdraw(kernels, name)) < AT_ONCE_S, name

    recover(kernels)
    kernels.cluster.run(10)
    fault(kernels)
    assert wait_s(kernels, withdraw(kernels)) == pytest.approx(RECEIPT_WAIT_S, abs=0.1)


def test_peer_that_the_managers_call_down_or_that_has_left_is_not_awaited(kernels):
    cluster = kernels.cluster
    cluster.nodes["n002"].core.leave(cluster.now)
    cluster.settle(cluster.nodes["n002"])
    cluster.run(0.3)
    cluster.crash("n002")
    crash(kernels)
    kernels.down = frozenset({"n001"})
    assert wait_s(kernels, withdraw(kernels)) < AT_ONCE_S


def test_wait_that_ends_because_the_peer_is_down_is_reported(kernels):
    owner = kernels.cluster.nodes["n000"]
    crash(kernels)
    drain = withdraw(kernels)
    kernels.cluster.run(5)
    kernels.down = frozenset({"n001"})
    kernels.wake(owner)
    assert wait_s(kernels, drain) < 5 + AT_ONCE_S
    assert ReceiptMissed("n001") in [event for _, event in owner.events]


@pytest.mark.parametrize(("mark", "is_awaited"), [("web", True), ("db", False)])
def test_peer_without_another_backend_of_the_service_is_awaited(kernels, mark, is_awaited):
    kernels.last_resorts["n001"] = frozenset({mark})
    drain = withdraw(kernels)
    kernels.cluster.run(3)
    assert (drain.ended_at is None) is is_awaited
    kernels.last_resorts.clear()
    recover(kernels)
    assert wait_s(kernels, drain) < 3 + AT_ONCE_S


@pytest.mark.parametrize(
    ("sender", "keys_of", "ahead", "is_accepted"),
    [
        pytest.param("n001", "n001", 0, True, id="genuine"),
        pytest.param("n001", "n002", 0, False, id="a third member poses as the peer"),
        pytest.param("n002", "n002", 0, False, id="a third member answers twice"),
        pytest.param("n001", "n001", -1, False, id="before the withdrawal"),
        pytest.param("n001", "n001", 1, False, id="for an earlier boot's row"),
    ],
)
def test_only_the_peer_itself_can_give_its_receipt(kernels, sender, keys_of, ahead, is_accepted):
    cluster, owner = kernels.cluster, kernels.cluster.nodes["n000"]
    hang(kernels)
    drain = withdraw(kernels)
    cluster.run(1)
    forger = sealer(sender, cluster.nodes[sender].core.members()[0].boot, ["n000"], keys_of=keys_of)
    forger._counter = 100_000
    version = owner.core.shown_versions(NETWORK)["n000"] + ahead
    for receipt in (pb.Receipt(version=version), *[pb.Receipt(behind_ms=10**6)] * (keys_of == "n002")):
        body = messages.vector_frame(pb.Vector(receipt=receipt))
        cluster.deliver(owner, forger.seal(NETWORK, body, receiver("n000", owner.core.members()[0].boot)))
    cluster.run(1)
    assert (drain.ended_at is not None) is is_accepted


def join_again(cluster: Cluster, excused=()):
    """Take n000 off the network and back, and return how long its first task waits."""
    node = cluster.nodes["n000"]
    cluster.list_peers("n000", frozenset())
    cluster.list_peers("n000", cluster.peers)
    began = cluster.now
    while node.core.await_first_rows(NETWORK, excused, cluster.now) > cluster.now:
        cluster.settle(node)
        cluster.run(0.05)
    return cluster.now - began


def test_first_task_waits_for_rows_from_their_owners_even_empty_ones():
    cluster = settled(4, seed=3)
    cluster.publish("n002", "10.0.2.2")
    cluster.run(1)
    cluster._sync = lambda *_: None  # as if the first sync had gone to a stalled peer
    assert 0 < join_again(cluster) < AT_ONCE_S
    assert cluster.nodes["n000"].core.endpoints(NETWORK) == (signed("n002", "10.0.2.2")[0],)


@pytest.mark.parametrize(
    ("cut_before_s", "cut_for_s", "excused", "least_s", "most_s"),
    [
        pytest.param(3, 2, (), 2, FIRST_ROWS_WAIT_S - 3, id="stalls"),
        pytest.param(3, inf, (), FIRST_ROWS_WAIT_S - 3, FIRST_ROWS_WAIT_S, id="has just died"),
        pytest.param(20, inf, (), 0, AT_ONCE_S, id="long dead"),
        pytest.param(3, inf, ("n001",), 0, AT_ONCE_S, id="down"),
    ],
)
def test_wait_for_a_silent_peers_row(kernels, cut_before_s, cut_for_s, excused, least_s, most_s):
    cluster = kernels.cluster
    cut_off(kernels)
    cluster.run(cut_before_s)
    cluster.at(cluster.now + cut_for_s, lambda: recover(kernels))
    assert least_s <= join_again(cluster, excused) <= most_s


def test_restarted_worker_does_not_wait_for_the_rows_that_it_saved(kernels):
    cluster = kernels.cluster
    saved = cluster.nodes["n000"].core.versions(NETWORK)
    crash(kernels)
    cluster.crash("n000")
    assert cluster.start("n000", versions=saved).core.await_first_rows(NETWORK, (), cluster.now) < cluster.now
