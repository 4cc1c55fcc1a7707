"""The gossip protocol through its public interface: joining and leaving networks, peers and syncs."""

from dataclasses import replace
from math import inf
from random import Random

import pytest
from tests.sim.cluster import MANAGERS_KEY, NETWORK, Cluster, pair_key, scope_epochs, set_keys, signed

from swarmnet.core.network.endpoints import public_key, sign
from swarmnet.core.network.gossip import sync as syncs
from swarmnet.core.network.gossip.limits import MAX_DATAGRAM_BYTES, MAX_SYNC_BYTES
from swarmnet.core.network.gossip.outbox import EndpointsChanged, MemberChanged, SyncRequest
from swarmnet.core.network.gossip.protocol import Gossip
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.vouchers import VOUCHER_BYTES
from swarmnet.core.secret import SecretBytes

CHALLENGE = bytes(range(16))


def node(name: str, boot: int = 1) -> Gossip:
    made = Gossip(
        name,
        address(name),
        boot=boot,
        started_ms=1000,
        randomness=Random(1),
        pair_key=pair_key(name),
        meta=b"",
    )
    made.set_epochs(scope_epochs(GOSSIP_SCOPE, 1))
    made.set_endpoint_key(public_key(MANAGERS_KEY))
    set_keys(made, name, ())
    made.tick(0.0)
    return made


def address(name: str) -> str:
    return f"10.9.0.{ord(name[-1])}:7946"


def ask(caller: Gossip, target: str) -> SyncRequest:
    set_keys(caller, caller.node_id, [target])
    caller.join([(target, address(target))])
    (request,) = (each for each in caller.take().syncs if each.address == address(target))
    return request


def sync(caller: Gossip, request: SyncRequest, listener: Gossip, now: float = 0.0) -> bytes | None:
    """Deliver a sync request and return the reply, without passing it to the caller."""
    payload = caller.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    return listener.receive_sync(payload, CHALLENGE, now)


def introduce(caller: Gossip, listener: Gossip) -> None:
    request = ask(caller, listener.node_id)
    caller.sync_answered(request.ticket, sync(caller, request, listener), 0.0)


def member_ids(core: Gossip) -> set[str]:
    return {member.node_id for member in core.members()}


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster(5, 3)
    made.publish("n000", "10.0.1.3")
    assert made.converges(1.0)
    made.run(0.5)
    return made


def test_sync_introduces_both_nodes() -> None:
    a, b = node("a"), node("b")
    introduce(a, b)
    assert member_ids(a) == member_ids(b) == {"a", "b"}


@pytest.mark.parametrize(("former", "holder"), [("a", "b"), ("b", "a")])
def test_old_signature_cannot_reclaim_an_address(former: str, holder: str) -> None:
    """A malicious worker announces an address that one of its endpoints used to have."""
    caller = node("c")
    for name, number in ((former, 3), (holder, 4)):
        owner = node(name)
        for member in (caller, owner):
            member.set_epochs(scope_epochs(NETWORK, 1))
            member.set_peers(NETWORK, frozenset({"a", "b", "c"}))
            member.publish(NETWORK, [], 0.0)
        endpoint = replace(signed(name, "10.0.1.3", task_id=f"task{number}")[0], number=number)
        owner.publish(NETWORK, [(endpoint, sign(MANAGERS_KEY, endpoint))], 0.0)
        introduce(caller, owner)
        sync_table(caller, owner)
    assert [each.node_id for each in caller.endpoints(NETWORK)] == [holder]


def sync_table(caller: Gossip, listener: Gossip) -> None:
    """Sync the network's table from `listener` to `caller`."""
    caller._syncer.start(NETWORK, listener.node_id)
    (request,) = (each for each in caller.take().syncs)
    caller.sync_answered(request.ticket, sync(caller, request, listener), 0.0)
    caller.tick(0.0)


def test_endpoints_signed_by_a_retired_key_are_dropped() -> None:
    a, b = node("a"), node("b")
    for member in (a, b):
        member.set_epochs(scope_epochs(NETWORK, 1))
        member.set_peers(NETWORK, frozenset({"a", "b"}))
        member.publish(NETWORK, [], 0.0)
    b.publish(NETWORK, [signed("b", "10.0.1.3")], 0.0)
    introduce(a, b)
    sync_table(a, b)
    old, new = public_key(MANAGERS_KEY), public_key(SecretBytes(bytes(32)))
    for keys, count in (((old, new), 1), ((new, old), 1), ((new,), 0)):
        a.set_endpoint_key(*keys)
        assert len(a.endpoints(NETWORK)) == count


def test_only_the_addressed_node_can_answer_a_sync() -> None:
    a, c = node("a"), node("c")
    request = ask(a, "b")
    payload = a.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    assert c.receive_sync(payload, CHALLENGE, 0.0) is None
    assert c.counters()["dropped_forged"] == 1


def test_reply_to_another_request_is_rejected() -> None:
    a, b = node("a"), node("b")
    first = ask(a, "b")
    reply = sync(a, first, b)
    a.sync_answered(first.ticket, None, 0.0)
    second = ask(a, "b")
    a.sync_begun(second.ticket, CHALLENGE)
    a.sync_answered(second.ticket, reply, 0.0)
    assert member_ids(a) == {"a"}
    assert a.counters()["dropped_malformed"] == 1


def test_requests_and_replies_are_not_interchangeable() -> None:
    a, b = node("a"), node("b")
    request = ask(a, "b")
    payload = a.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    reply = b.receive_sync(payload, CHALLENGE, 0.0)
    assert reply is not None
    assert a.receive_sync(reply, CHALLENGE, 0.0) is None
    a.sync_answered(request.ticket, payload, 0.0)
    assert member_ids(a) == {"a"}


def test_sync_is_small_between_equal_nodes_and_complete_for_a_new_one(cluster: Cluster) -> None:
    one, other = cluster.nodes["n000"], cluster.nodes["n001"]
    now = one.clock.read(cluster.now)
    one.core._syncer.start(GOSSIP_SCOPE, "n001")
    (request,) = one.core.take().syncs
    payload = one.core.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    assert len(payload) < 150 + 2 * VOUCHER_BYTES + 64
    reply = other.core.receive_sync(payload, CHALLENGE, now)
    assert reply is not None
    assert len(reply) < 150 + VOUCHER_BYTES + 64
    fresh = node("x")
    introduce(fresh, one.core)
    assert member_ids(fresh) == {"x", "n000", "n001", "n002"}


def test_early_datagram_is_processed_once_its_sender_is_known() -> None:
    a, b, c = node("a"), node("b"), node("c")
    introduce(a, b)
    introduce(c, a)
    b_knows_c = c.members()[0]
    c.tick(0.0)
    to_b = [payload for to, payload in c.take().datagrams if to == address("b")]
    assert to_b
    for payload in to_b:
        b.receive(payload, 0.0)
    assert (member_ids(b), b.counters()["dropped_stranger"]) == ({"a", "b"}, len(to_b))
    c._swim.announce(0.1, meta=b"rack 7")
    c.tick(0.1)
    early = next(payload for to, payload in c.take().datagrams if to == address("b"))
    b.receive(early, 0.1)
    b._incoming_rumors.apply([b_knows_c], 0.2, "")
    b.tick(0.2)
    assert b"rack 7" in {member.meta for member in b.members()}
    b.receive(early, 0.3)
    assert b.counters()["dropped_replayed"] == 1


def test_new_node_syncs_again_after_membership_settles() -> None:
    a, b = node("a"), node("b")
    introduce(a, b)
    joiner, timing = a._joiner, Timing()
    quiet_at = joiner.settle(1.0)
    assert (quiet_at, a.take().syncs) == (1.0 + timing.quiet_s, [])
    again_at = joiner.settle(quiet_at)
    (request,) = a.take().syncs
    a.sync_answered(request.ticket, sync(a, request, b), again_at)
    assert joiner.settle(again_at) < inf
    assert joiner.settle(1.1 + timing.settled_s) == inf
    assert not a.take().syncs


def test_leaving_a_network_is_announced_right_after_other_updates() -> None:
    a, b = node("a"), node("b")
    for member in (a, b):
        member.set_epochs(scope_epochs(NETWORK, 1))
        member.set_peers(NETWORK, frozenset("ab"))
        member.publish(NETWORK, (), 0.0)
    introduce(a, b)
    endpoints = [signed("a", f"10.0.1.{last}") for last in range(3, 83)]  # more than one datagram holds
    a.publish(NETWORK, endpoints, 1.0)
    for now in (1.0, 1.1, 1.2):
        a.tick(now)
    a.leave_network(NETWORK, 1.201)
    for _, payload in a.take().datagrams:
        b.receive(payload, 1.3)
    assert b.counters()["received"] > 4
    assert b.endpoints(NETWORK) == ()


def test_metadata_reaches_all_members(cluster: Cluster) -> None:
    sender = cluster.nodes["n001"]
    sender.core._swim.announce(sender.clock.read(cluster.now), meta=b"rack 7")
    cluster.settle(sender)
    cluster.run(0.1)
    for node in cluster.nodes.values():
        assert b"rack 7" in {m.meta for m in node.core.members() if m.node_id == "n001"}
    assert MemberChanged("n001") in [event for _, event in cluster.nodes["n000"].events]


def test_smaller_path_mtu_shrinks_all_datagrams(cluster: Cluster) -> None:
    longest = 0

    def measure(source: str, target: str, payload: bytes) -> None:
        nonlocal longest
        longest = max(longest, len(payload))

    cluster.on_datagram = measure
    for node in cluster.nodes.values():
        node.core.limit_datagrams(1300)
        node.core.limit_datagrams(1350)
    cluster.publish("n000", *(f"10.0.1.{index + 1}" for index in range(100)))
    assert cluster.converges(3.0)
    assert longest <= 1300
    for node in cluster.nodes.values():
        node.core.limit_datagrams(68)  # IPv4's minimum MTU, which is too small for gossip
    cluster.publish("n001", *(f"10.0.2.{index + 1}" for index in range(100)))
    assert cluster.converges(3.0)


def test_nothing_is_sent_without_keys() -> None:
    keyless = Gossip(
        "a", "10.9.0.97:7946", boot=1, started_ms=1, randomness=Random(1), pair_key=pair_key("a"), meta=b""
    )
    keyless.start(0.0)
    keyless.join([("b", "10.9.0.98:7946")])
    keyless.publish(NETWORK, [signed("a", "10.0.1.3")], 0.0)
    for now in range(20):
        keyless.tick(float(now))
    out = keyless.take()
    assert (out.datagrams, out.syncs) == ([], [])


def test_seeds_are_contacted_as_soon_as_the_key_arrives() -> None:
    late = Gossip(
        "a", "10.9.0.97:7946", boot=1, started_ms=1, randomness=Random(1), pair_key=pair_key("a"), meta=b""
    )
    late.join([("b", "10.9.0.98:7946")])
    late.set_epochs(scope_epochs(GOSSIP_SCOPE, 1))
    assert [request.address for request in late.take().syncs] == ["10.9.0.98:7946"]


def test_unresponsive_seed_is_retried() -> None:
    a = node("a")
    a.start(0.0)
    unanswered, now, listener = [ask(a, "b")], 0.0, 0
    while listener < 5:
        for request in unanswered:
            a.sync_answered(request.ticket, None, now)
        now = a.next_deadline()
        a.tick(now)
        unanswered = a.take().syncs
        listener += len(unanswered)
    assert now < 4.0


def test_leaving_a_network_withdraws_its_endpoints_immediately(cluster: Cluster) -> None:
    node = cluster.nodes["n000"]
    node.published = ()
    node.core.leave_network(NETWORK, node.clock.read(cluster.now))
    cluster.settle(node)
    assert cluster.run(0.05, cluster.agree_on_endpoints)
    assert cluster.nodes["n000"].core.endpoints(NETWORK) == ()


def test_endpoints_of_a_removed_peer_are_dropped(cluster: Cluster) -> None:
    """This holds even if the peer's own withdrawal was lost."""
    core = cluster.nodes["n001"].core
    core.set_peers(NETWORK, frozenset({"n002"}))
    assert core.endpoints(NETWORK) == ()


def test_network_updates_go_only_to_its_peers(cluster: Cluster) -> None:
    sent: list[tuple[str, bytes]] = []
    cluster.nodes["n000"].core.set_peers(NETWORK, frozenset({"n001"}))
    cluster.settle(cluster.nodes["n000"])
    cluster.nodes["n002"].core.forget(NETWORK)
    cluster.on_datagram = lambda source, target, payload: sent.append((target, payload))
    cluster.publish("n000", "10.0.1.4")
    assert [target for target, _ in sent] == ["n001"]


def test_forgetting_a_network_drops_its_table_and_keys(cluster: Cluster) -> None:
    core = cluster.nodes["n001"].core
    core.forget(NETWORK)
    assert core.endpoints(NETWORK) == ()
    assert core.installed(NETWORK) == ((), 0)
    cluster.publish("n000", "10.0.1.4")
    cluster.run(0.5)
    assert core.counters()["dropped_unknown_scope"] > 0


def test_datagrams_do_not_exceed_the_size_limit() -> None:
    cluster = Cluster(5)
    cluster.peers = frozenset(f"n{index:03}" for index in range(30))
    longest = 0

    def measure(source: str, target: str, payload: bytes) -> None:
        nonlocal longest
        longest = max(longest, len(payload))

    cluster.on_datagram = measure
    for name in sorted(cluster.peers):
        cluster.start(name)
    cluster.publish("n000", *(f"10.0.1.{index + 1}" for index in range(100)))
    assert cluster.converges(3.0)
    assert MAX_DATAGRAM_BYTES - 450 < longest <= MAX_DATAGRAM_BYTES


def test_concurrent_syncs_are_limited_per_peer_and_scope() -> None:
    core = node("a")
    core.set_epochs(scope_epochs(NETWORK, 1))

    def start(scope: str, peer: str) -> list[SyncRequest]:
        core._syncer.start(scope, peer, address(peer))
        return core.take().syncs

    (first,) = start(NETWORK, "b")
    assert not start(NETWORK, "b")
    assert [len(start(NETWORK, other)) for other in "cdef"] == [1, 1, 1, 0]
    assert start(GOSSIP_SCOPE, "b")
    core.sync_answered(first.ticket, None, 0.0)
    assert core.sync_begun(first.ticket, CHALLENGE) is None
    assert start(NETWORK, "b")


def test_sync_body_is_truncated_to_the_frames_that_fit() -> None:
    a, b, c = (each * (MAX_SYNC_BYTES // 5 * 2) for each in (b"a", b"b", b"c"))
    assert syncs.join_fitting([a, b, c]) == a + b
    assert syncs.join_fitting([a, b, c], taken=MAX_SYNC_BYTES // 4) == a


def test_large_table_is_applied_in_batches_with_one_event() -> None:
    a, b = node("a"), node("b")
    introduce(a, b)
    for core in (a, b):
        core.set_epochs(scope_epochs(NETWORK, 1))
        core.set_peers(NETWORK, frozenset("ab"))
    a.publish(NETWORK, [signed("a", f"10.0.{each // 250}.{each % 250 + 1}") for each in range(400)], 0.0)
    b.publish(NETWORK, [], 0.0)
    (request,) = (each for each in b.take().syncs if each.address == address("a"))
    b.sync_answered(request.ticket, sync(b, request, a), 0.0)
    known = []
    while b.next_deadline() <= 0.0:  # other work can run between batches
        b.tick(0.0)
        known.append(len(b.endpoints(NETWORK)))
    assert len(known) > 1
    assert 0 < known[0] < known[-1] == 400
    assert b.take().events.count(EndpointsChanged(NETWORK)) == 1
