"""An owner sends its updates to all peers, which check its signature only to pass them on."""

from collections import Counter

import pytest
from tests.sim.cluster import NETWORK, Cluster, pair_key, signed

from swarmnet.core.network.gossip import messages, signatures
from swarmnet.core.network.gossip.limits import MAX_OWN_DELTAS, MAX_REPAIR_VERIFICATIONS
from swarmnet.core.network.gossip.seal import Sealer, receiver
from swarmnet.core.network.gossip.table import Delta, Entry
from swarmnet.core.network.gossip.wire_ids import scope_tag


def started(size: int) -> Cluster:
    cluster = Cluster(1, size)
    cluster.run(3.0)
    return cluster


def wrongly_signed(owner: str, endpoint_signature: bytes = b"") -> bytes:
    """Return the frame of a delta with one endpoint, whose owner's signature is invalid."""
    endpoint, signature = signed(owner, "10.0.1.3")
    entry = Entry(owner, endpoint.id, 5, endpoint, endpoint_signature or signature)
    ((_, frame),) = messages.delta_frames(Delta(owner, 0, 5, (entry,)))
    return messages.frame(
        messages.DELTA, messages.with_signature(frame[messages.FRAME_HEAD_BYTES :], bytes(64))
    )


def is_accepted(cluster: Cluster, sealer: Sealer, body: bytes) -> bool:
    """Deliver a datagram to n000, and report whether that node then has an endpoint."""
    node = cluster.nodes["n000"]
    cluster.deliver(node, sealer.seal(NETWORK, body, receiver("n000", node.core.members()[0].boot)))
    return bool(node.core.endpoints(NETWORK))


def test_update_takes_one_hop_and_no_check_of_the_owners_signature(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, keys, sent = started(12), [], Counter[str]()
    monkeypatch.setattr(signatures, "verify_claim", lambda key, _: keys.append(key) or True)
    cluster.on_datagram = lambda source, _, payload: sent.update(
        [source] * (payload[2:8] == scope_tag(NETWORK))
    )
    cluster.publish("n001", "10.0.1.3")
    assert cluster.run(cluster.wire.delay[1], cluster.agree_on_endpoints)
    cluster.run(2.0)
    assert pair_key("n001").signing_key not in keys
    assert sent == dict.fromkeys(cluster.nodes, 2) | {"n001": 11 + 3}


def test_peers_that_the_owner_does_not_reach_get_the_update_from_others() -> None:
    cluster = started(12)
    cluster.wire.cut = lambda source, target: source == "n001" and target not in ("n003", "n007")
    cluster.publish("n001", "10.0.1.3")
    assert cluster.run(0.1, cluster.agree_on_endpoints)


def test_withdrawal_is_sent_to_all_peers_twice() -> None:
    cluster = started(12)
    cluster.publish("n001", "10.0.1.3")
    cluster.run(1.0)
    cluster.wire.cut = lambda source, target: True
    cluster.publish("n001")
    cluster.wire.cut = lambda source, target: source != "n001"
    assert cluster.run(0.05, cluster.agree_on_endpoints)


def test_lost_updates_are_repaired_quickly() -> None:
    cluster = started(12)
    cluster.wire.loss = 0.05
    for number in range(30):
        cluster.publish(f"n{number % 12:03}", f"10.0.1.{number + 1}")
        assert cluster.converges(0.4)
        cluster.run(0.3)


def test_delta_that_its_owner_signed_wrongly_is_dropped_and_not_passed_on() -> None:
    cluster = started(3)
    sealer = cluster.nodes["n001"].core._sealer
    cluster.wire.cut = lambda source, target: target == "n001"  # it would refute the delta
    assert is_accepted(cluster, sealer, wrongly_signed("n001"))
    cluster.nodes["n000"].events.clear()
    cluster.run(0.1)
    assert cluster.nodes["n000"].events
    assert "dropped_not_the_owners" not in cluster.nodes["n002"].core.counters()
    assert not is_accepted(cluster, sealer, wrongly_signed("n001"))


def test_owner_still_needs_the_managers_signature() -> None:
    cluster = started(2)
    assert not is_accepted(cluster, cluster.nodes["n001"].core._sealer, wrongly_signed("n001", bytes(64)))


def test_joining_node_gets_a_table_with_more_deferred_checks_than_one_reply_allows() -> None:
    owners = MAX_REPAIR_VERIFICATIONS // MAX_OWN_DELTAS + 3
    cluster = started(owners + 1)
    for number in range(MAX_OWN_DELTAS):
        for owner in range(1, owners + 1):
            cluster.publish(f"n{owner:03}", f"10.0.{owner}.{number + 1}")
        cluster.run(0.4)
    cluster.crash("n000")
    cluster.start("n000")
    assert cluster.run(0.1, cluster.agree_on_endpoints)
