"""The protocol as its user meets it: networks joined and left, the managers' word on peers, syncs."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from random import Random

import pytest
from tests.sim.cluster import MANAGERS_KEY, NETWORK, Cluster, scope_epochs, signed

from swarmnet.core.network.endpoints import public_key, sign
from swarmnet.core.network.gossip import sync as syncs
from swarmnet.core.network.gossip.limits import MAX_DATAGRAM_BYTES, MAX_SYNC_BYTES
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.outbox import EndpointsChanged, MemberChanged, SyncRequest
from swarmnet.core.network.gossip.protocol import Gossip
from swarmnet.core.network.gossip.timing import Timing
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.secret import SecretBytes

CHALLENGE = bytes(range(16))


def node(name: str, boot: int = 1) -> Gossip:
    made = Gossip(name, address(name), boot=boot, started_ms=1000, randomness=Random(1))
    made.set_epochs(scope_epochs(GOSSIP_SCOPE, 1))
    made.set_endpoint_key(public_key(MANAGERS_KEY))
    return made


def address(name: str) -> str:
    return f"10.9.0.{ord(name[-1])}:7946"


def ask(asker: Gossip, target: str) -> SyncRequest:
    asker.join([(target, address(target))])
    (request,) = asker.take().syncs
    return request


def sync(asker: Gossip, request: SyncRequest, asked: Gossip, now: float = 0.0) -> bytes | None:
    """The reply, which the asker has yet to hear of."""
    payload = asker.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    return asked.receive_sync(payload, CHALLENGE, now)


def meet(asker: Gossip, asked: Gossip) -> None:
    request = ask(asker, asked.node_id)
    asker.sync_answered(request.ticket, sync(asker, request, asked), 0.0)


def who(core: Gossip) -> set[str]:
    return {member.node_id for member in core.members()}


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster(5, 3)
    made.publish("n000", "10.0.1.3")
    assert made.converges(1.0)
    made.run(0.5)
    return made


def test_a_sync_shows_both_who_is_there() -> None:
    a, b = node("a"), node("b")
    meet(a, b)
    assert who(a) == who(b) == {"a", "b"}


@pytest.mark.parametrize(("former", "holder"), [("a", "b"), ("b", "a")])
def test_an_old_signature_takes_no_address_back(former: str, holder: str) -> None:
    """Of a worker that turned bad, and tells of an address that once was its task's."""
    asker = node("c")
    for name, number in ((former, 3), (holder, 4)):
        teller = node(name)
        for member in (asker, teller):
            member.set_epochs(scope_epochs(NETWORK, 1))
            member.set_peers(NETWORK, frozenset({"a", "b", "c"}))
            member.publish(NETWORK, [], 0.0)
        endpoint = replace(signed(name, "10.0.1.3", task_id=f"task{number}")[0], number=number)
        teller.publish(NETWORK, [(endpoint, sign(MANAGERS_KEY, endpoint))], 0.0)
        meet(asker, teller)
        exchange(asker, teller)
    assert [each.node_id for each in asker.endpoints(NETWORK)] == [holder]


def exchange(asker: Gossip, asked: Gossip) -> None:
    """The asker takes what the other one knows of the network."""
    asker._exchange.start(NETWORK, asked.node_id)
    (request,) = (each for each in asker.take().syncs)
    asker.sync_answered(request.ticket, sync(asker, request, asked), 0.0)
    asker.tick(0.0)


def test_what_a_key_signed_that_the_managers_replaced_is_believed_no_more() -> None:
    a, b = node("a"), node("b")
    for member in (a, b):
        member.set_epochs(scope_epochs(NETWORK, 1))
        member.set_peers(NETWORK, frozenset({"a", "b"}))
        member.publish(NETWORK, [], 0.0)
    b.publish(NETWORK, [signed("b", "10.0.1.3")], 0.0)
    meet(a, b)
    exchange(a, b)
    old, new = public_key(MANAGERS_KEY), public_key(SecretBytes(bytes(32)))
    for keys, count in (((old, new), 1), ((new, old), 1), ((new,), 0)):
        a.set_endpoint_key(*keys)
        assert len(a.endpoints(NETWORK)) == count


def test_only_the_one_that_was_asked_may_answer() -> None:
    a, c = node("a"), node("c")
    request = ask(a, "b")
    payload = a.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    assert c.receive_sync(payload, CHALLENGE, 0.0) is None
    assert c.counters()["dropped_forged"] == 1


def test_the_reply_to_another_request_is_none() -> None:
    a, b = node("a"), node("b")
    first = ask(a, "b")
    reply = sync(a, first, b)
    a.sync_answered(first.ticket, None, 0.0)
    second = ask(a, "b")
    a.sync_begun(second.ticket, CHALLENGE)
    a.sync_answered(second.ticket, reply, 0.0)
    assert who(a) == {"a"}
    assert a.counters()["dropped_malformed"] == 1


def test_a_request_is_no_reply_and_a_reply_no_request() -> None:
    a, b = node("a"), node("b")
    request = ask(a, "b")
    payload = a.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    reply = b.receive_sync(payload, CHALLENGE, 0.0)
    assert reply is not None
    assert a.receive_sync(reply, CHALLENGE, 0.0) is None
    a.sync_answered(request.ticket, payload, 0.0)
    assert who(a) == {"a"}


def test_who_has_the_same_says_little_and_who_lacks_something_gets_it(cluster: Cluster) -> None:
    one, other = cluster.nodes["n000"], cluster.nodes["n001"]
    now = one.clock.read(cluster.now)
    one.core._exchange.start(GOSSIP_SCOPE, "n001")
    (request,) = one.core.take().syncs
    payload = one.core.sync_begun(request.ticket, CHALLENGE)
    assert payload is not None
    assert len(payload) < 150
    reply = other.core.receive_sync(payload, CHALLENGE, now)
    assert reply is not None
    assert len(reply) < 150
    fresh = node("x")
    meet(fresh, one.core)
    assert who(fresh) == {"x", "n000", "n001", "n002"}


def test_what_came_before_its_sender_was_known_is_heard_then() -> None:
    a, b, c = node("a"), node("b"), node("c")
    meet(a, b)
    meet(c, a)
    b_knows_c = Rumor("c", address("c"), 1000, State.ALIVE, boot=1)
    c.tick(0.0)
    to_b = [payload for to, payload in c.take().datagrams if to == address("b")]
    assert to_b
    for payload in to_b:
        b.receive(payload, 0.0)
    assert (who(b), b.counters()["dropped_stranger"]) == ({"a", "b"}, len(to_b))
    c.set_meta(b"rack 7", 0.1)
    c.tick(0.1)
    early = next(payload for to, payload in c.take().datagrams if to == address("b"))
    b.receive(early, 0.1)
    b._incoming_rumors.apply([b_knows_c], 0.2, "")
    b.tick(0.2)
    assert b"rack 7" in {member.meta for member in b.members()}
    b.receive(early, 0.3)
    assert b.counters()["dropped_replayed"] == 1


def test_who_has_just_started_asks_once_more_when_news_has_ceased() -> None:
    a, asked = node("a"), list[str]()
    meet(a, node("b"))
    contacts, timing = a._contacts, Timing()
    contacts._start_sync = lambda node_id, address: asked.append(node_id)
    calm_at = contacts.settle(1.0, -inf)
    assert (calm_at, asked) == (1.0 + timing.calm_s, [])
    again_at = contacts.settle(calm_at, -inf)
    assert asked == ["b"]
    assert contacts.settle(again_at, again_at) < inf
    assert contacts.settle(1.1 + timing.settled_s, again_at) == inf
    assert asked == ["b"]


def test_who_leaves_a_network_says_so_even_right_after_other_news() -> None:
    a, b = node("a"), node("b")
    for member in (a, b):
        member.set_epochs(scope_epochs(NETWORK, 1))
        member.set_peers(NETWORK, frozenset("ab"))
        member.publish(NETWORK, (), 0.0)
    meet(a, b)
    endpoints = [signed("a", f"10.0.1.{last}") for last in range(3, 83)]  # more than one datagram holds
    a.publish(NETWORK, endpoints, 1.0)
    for now in (1.0, 1.1, 1.2):
        a.tick(now)
    a.leave_network(NETWORK, 1.201)
    for _, payload in a.take().datagrams:
        b.receive(payload, 1.3)
    assert b.counters()["received"] > 4
    assert b.endpoints(NETWORK) == ()


def test_what_a_member_says_of_itself_is_known_to_all(cluster: Cluster) -> None:
    speaker = cluster.nodes["n001"]
    speaker.core.set_meta(b"rack 7", speaker.clock.read(cluster.now))
    cluster.settle(speaker)
    cluster.run(0.1)
    for node in cluster.nodes.values():
        assert b"rack 7" in {m.meta for m in node.core.members() if m.node_id == "n001"}
    assert MemberChanged("n001") in [event for _, event in cluster.nodes["n000"].events]
    with pytest.raises(ValueError, match="256"):
        speaker.core.set_meta(bytes(257), 0.0)


def test_a_path_that_carries_less_makes_all_datagrams_shorter(cluster: Cluster) -> None:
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
        node.core.limit_datagrams(68)  # no path of IP's carries less than this, and nobody can use it
    cluster.publish("n001", *(f"10.0.2.{index + 1}" for index in range(100)))
    assert cluster.converges(3.0)


def test_without_keys_nothing_is_said() -> None:
    mute = Gossip("a", "10.9.0.97:7946", boot=1, started_ms=1, randomness=Random(1))
    mute.start(0.0)
    mute.join([("b", "10.9.0.98:7946")])
    mute.publish(NETWORK, [signed("a", "10.0.1.3")], 0.0)
    for now in range(20):
        mute.tick(float(now))
    out = mute.take()
    assert (out.datagrams, out.syncs) == ([], [])


def test_the_seeds_are_tried_as_soon_as_the_key_is_there() -> None:
    late = Gossip("a", "10.9.0.97:7946", boot=1, started_ms=1, randomness=Random(1))
    late.join([("b", "10.9.0.98:7946")])
    late.set_epochs(scope_epochs(GOSSIP_SCOPE, 1))
    assert [request.address for request in late.take().syncs] == ["10.9.0.98:7946"]


def test_a_seed_that_does_not_answer_is_asked_again_and_again() -> None:
    a = node("a")
    a.start(0.0)
    unanswered, now, asked = [ask(a, "b")], 0.0, 0
    while asked < 5:
        for request in unanswered:
            a.sync_answered(request.ticket, None, now)
        now = a.next_deadline()
        a.tick(now)
        unanswered = a.take().syncs
        asked += len(unanswered)
    assert now < 4.0


def test_leaving_a_network_withdraws_its_endpoints_at_once(cluster: Cluster) -> None:
    node = cluster.nodes["n000"]
    node.published = ()
    node.core.leave_network(NETWORK, node.clock.read(cluster.now))
    cluster.settle(node)
    assert cluster.run(0.05, cluster.agree_on_endpoints)
    assert cluster.nodes["n000"].core.endpoints(NETWORK) == ()


def test_a_node_that_the_managers_take_off_the_network_loses_its_endpoints_there(cluster: Cluster) -> None:
    """Even when its goodbye was lost."""
    core = cluster.nodes["n001"].core
    core.set_peers(NETWORK, frozenset({"n002"}))
    assert core.endpoints(NETWORK) == ()


def test_nothing_of_a_network_goes_to_nodes_that_are_not_on_it(cluster: Cluster) -> None:
    sent: list[tuple[str, bytes]] = []
    cluster.nodes["n000"].core.set_peers(NETWORK, frozenset({"n001"}))
    cluster.settle(cluster.nodes["n000"])
    cluster.nodes["n002"].core.forget(NETWORK)
    cluster.on_datagram = lambda source, target, payload: sent.append((target, payload))
    cluster.publish("n000", "10.0.1.4")
    assert [target for target, _ in sent] == ["n001"]


def test_a_forgotten_network_is_not_known_any_more(cluster: Cluster) -> None:
    core = cluster.nodes["n001"].core
    core.forget(NETWORK)
    assert core.endpoints(NETWORK) == ()
    assert core.installed(NETWORK) == ((), 0)
    cluster.publish("n000", "10.0.1.4")
    cluster.run(0.5)
    assert core.counters()["dropped_unknown_scope"] > 0


def test_no_datagram_is_longer_than_allowed() -> None:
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


def test_one_node_is_asked_once_at_a_time_and_few_at_once() -> None:
    core = node("a")
    core.set_epochs(scope_epochs(NETWORK, 1))

    def start(scope: str, peer: str) -> list[SyncRequest]:
        core._exchange.start(scope, peer, address(peer))
        return core.take().syncs

    (first,) = start(NETWORK, "b")
    assert not start(NETWORK, "b")
    assert [len(start(NETWORK, other)) for other in "cdef"] == [1, 1, 1, 0]
    assert start(GOSSIP_SCOPE, "b")
    core.sync_answered(first.ticket, None, 0.0)
    assert core.sync_begun(first.ticket, CHALLENGE) is None
    assert start(NETWORK, "b")


def test_a_sync_carries_what_fits() -> None:
    a, b, c = (each * (MAX_SYNC_BYTES // 5 * 2) for each in (b"a", b"b", b"c"))
    assert syncs.fitting([a, b, c]) == a + b
    assert syncs.fitting([a, b, c], taken=MAX_SYNC_BYTES // 4) == a


def test_a_large_table_is_taken_in_by_and_by_and_told_of_once() -> None:
    a, b = node("a"), node("b")
    meet(a, b)
    for core in (a, b):
        core.set_epochs(scope_epochs(NETWORK, 1))
        core.set_peers(NETWORK, frozenset("ab"))
    a.publish(NETWORK, [signed("a", f"10.0.{each // 250}.{each % 250 + 1}") for each in range(400)], 0.0)
    b.publish(NETWORK, [], 0.0)
    (request,) = (each for each in b.take().syncs if each.address == address("a"))
    b.sync_answered(request.ticket, sync(b, request, a), 0.0)
    known = []
    while b.next_deadline() <= 0.0:  # others have their turn in between
        b.tick(0.0)
        known.append(len(b.endpoints(NETWORK)))
    assert len(known) > 1
    assert 0 < known[0] < known[-1] == 400
    assert b.take().events.count(EndpointsChanged(NETWORK)) == 1
