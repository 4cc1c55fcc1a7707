"""One node's SWIM state machine, stepped manually: the messages it sends and the rumors it accepts."""

from collections import defaultdict
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from swarmnet.core.network.gossip import messages
from swarmnet.core.network.gossip.broadcast import Broadcast, Pace
from swarmnet.core.network.gossip.limits import MAX_JUMP, MAX_RELAYS
from swarmnet.core.network.gossip.members import Member, Rumor, State
from swarmnet.core.network.gossip.messages import Ack, Nack, Ping, PingRequest, ProbeMessage
from swarmnet.core.network.gossip.outbox import Event, MemberChanged, MemberDown, MemberUp
from swarmnet.core.network.gossip.probe_order import ProbeOrder
from swarmnet.core.network.gossip.swim import Swim, SwimCallbacks
from swarmnet.core.network.gossip.timing import Timing

ME = Rumor("me", "10.0.0.1:7946", 1000, State.ALIVE)


class Harness:
    """A Swim that records its output in lists. Member x has the address 10.0.0.<ord(x)>."""

    def __init__(self, *members: str) -> None:
        self.sent: list[tuple[str, ProbeMessage | None, list[Rumor]]] = []
        self.tcp_probes: list[str] = []
        self.updated: list[tuple[str, int]] = []
        self.events: list[Event] = []
        callbacks = SwimCallbacks(
            send=lambda member, body: self.sent.append((member.address, *messages.parse_cluster(body))),
            probe_tcp=lambda member: self.tcp_probes.append(member.node_id),
            on_event=self.events.append,
            on_member=lambda rumor: self.updated.append((rumor.node_id, rumor.boot)),
            ping=lambda target, sequence: Ping(sequence, members=0),
            sign=lambda rumor: rumor,
        )
        rumors = Broadcast(Timing(), Pace(Timing(), Random(1)))
        self.swim = Swim(ME, Timing(), Random(1), rumors, callbacks)
        for member in members:
            self.receive_rumor(member, State.ALIVE)
        self.events.clear()

    def rumor(self, member: str, state: State, incarnation: int = 1000, by: str = "") -> Rumor:
        return Rumor(member, address(member), incarnation, state, by)

    def receive_rumor(
        self, member: str, state: State, incarnation: int = 1000, *, by: str = "", now: float = 0.0
    ) -> bool:
        return self.swim.on_rumor(self.rumor(member, state, incarnation, by), now)

    def member(self, name: str) -> Member:
        member = self.swim.members.get(name)
        assert member is not None
        return member

    def state(self, member: str) -> State | None:
        entry = self.swim.members.get(member)
        return entry.state if entry else None

    def pings(self, member: str) -> list[Ping]:
        return [
            message for to, message, _ in self.sent if to == address(member) and isinstance(message, Ping)
        ]

    def answer(self, member: str, now: float = 0.0) -> None:
        """Acknowledge the last ping sent to the member."""
        self.swim.on_ack(self.member(member), Ack(self.pings(member)[-1].sequence), now)

    def queued_rumors(self) -> list[Rumor]:
        return messages.parse_cluster(self.swim.rumors.frames(10_000))[1]

    def run_until(self, end: float) -> None:
        """Fire the timers in order until `end`, without answering any ping."""
        while (at := self.swim.timers.next_deadline()) <= end:
            self.swim.tick(at)


def address(member: str) -> str:
    return ME.address if member == "me" else f"10.0.0.{ord(member)}:7946"


def test_new_member_is_added_and_broadcast() -> None:
    harness = Harness()
    harness.receive_rumor("a", State.ALIVE)
    assert harness.events == [MemberUp("a")]
    assert harness.updated == [("a", 0)]
    assert [each.node_id for each in harness.queued_rumors()] == ["a"]


def test_silent_member_is_suspected_then_declared_dead() -> None:
    harness = Harness("a")
    harness.swim.start(0.0)
    harness.run_until(0.6)
    assert harness.state("a") is State.SUSPECT
    harness.run_until(3.0)
    assert harness.state("a") is State.DEAD
    assert harness.events == [MemberDown("a", left=False)]


def test_lost_ping_is_repeated_before_probing_indirectly() -> None:
    harness = Harness("a", "b", "c")
    harness.swim.start(0.0)
    while len(harness.sent) < 2:
        harness.swim.tick(harness.swim.timers.next_deadline())
    (first, ping, _), (again, same, _) = harness.sent
    assert (first, ping) == (again, same)
    harness.answer(next(each for each in "abc" if address(each) == again))
    harness.run_until(harness.swim.timers.next_deadline() - 0.01)
    assert (len(harness.sent), harness.tcp_probes) == (2, [])


def test_member_is_probed_indirectly_and_over_tcp_before_suspicion() -> None:
    harness = Harness("a", "b", "c")
    harness.swim.start(0.0)
    while not any(isinstance(message, PingRequest) for _, message, _ in harness.sent):
        harness.swim.tick(harness.swim.timers.next_deadline())
    tcp_probes = [(to, message.target) for to, message, _ in harness.sent if isinstance(message, PingRequest)]
    assert len(tcp_probes) == 2
    assert all(to != address(target) for to, target in tcp_probes)
    assert harness.tcp_probes == [tcp_probes[0][1]]
    assert {harness.state(each) for each in "abc"} == {State.ALIVE}


def test_member_that_answers_over_tcp_is_not_suspected() -> None:
    harness = Harness("a", "b")
    harness.swim.start(0.0)
    while not harness.tcp_probes:
        harness.swim.tick(harness.swim.timers.next_deadline())
    harness.swim.on_tcp_contact(harness.tcp_probes[0])
    harness.run_until(harness.swim.timers.next_deadline() + 0.21)
    assert {harness.state(each) for each in "ab"} == {State.ALIVE}


def test_an_ack_ends_the_probe() -> None:
    harness = Harness("a")
    harness.swim.start(0.0)
    while not harness.pings("a"):
        harness.swim.tick(harness.swim.timers.next_deadline())
    harness.answer("a")
    probed_again = harness.swim.timers.next_deadline()
    assert probed_again > 0.9  # the probe left no timer behind
    harness.run_until(probed_again + 0.1)
    assert harness.state("a") is State.ALIVE
    assert harness.tcp_probes == []


def test_each_member_is_probed_once_a_period_by_nodes_whose_clocks_agree() -> None:
    names = [chr(ord("a") + index) for index in range(20)]
    due = defaultdict[str | None, list[float]](list)
    for period in range(5):
        probed = []
        for name in names:
            order = ProbeOrder(name, 1.0, 1_700_000_000_000)
            order.start(100.0)
            others = [each for each in names if each != name]
            target, at = order.next(others, object(), 100.5 + period)
            probed.append(target)
            due[order.next(others, object(), at)[0]].append(at)
        assert sorted(map(str, probed)) == names
    assert len(due) == len(names)
    for times in due.values():
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([1.0] * 4)


def test_suspect_rumor_triggers_an_immediate_ping() -> None:
    harness = Harness("a", "b")
    harness.receive_rumor("a", State.SUSPECT, by="b")
    (_, _, (message,)), *others = harness.sent
    assert not others
    assert (message.node_id, message.state) == ("a", State.SUSPECT)


def test_suspicion_at_a_new_incarnation_is_broadcast_again() -> None:
    harness = Harness("a", "b", "c")
    for incarnation in (1000, 1001):  # this node missed the refutation in between
        harness.swim.rumors.clear()
        harness.swim.on_rumor(harness.rumor("a", State.SUSPECT, incarnation, by="b"), 0.0, "c")
        assert "a" in harness.swim.rumors


def test_rumor_alone_does_not_take_a_member_down() -> None:
    for state in (State.DEAD, State.LEFT):
        harness = Harness("a", "b")
        harness.receive_rumor("a", state)
        assert harness.state("a") is State.SUSPECT
        harness.answer("a")
        harness.receive_rumor("a", State.ALIVE, 1001)  # the refutation, which comes with the ack
        harness.run_until(60.0)
        assert harness.state("a") is State.ALIVE
        assert harness.events == []


def test_member_that_answers_pings_is_not_declared_dead_without_refutation() -> None:
    harness = Harness("a", "b")
    for accuser in "bcde":
        harness.receive_rumor("a", State.SUSPECT, by=accuser)
    while (now := harness.swim.timers.next_deadline()) < 20:
        harness.answer("a", now)
        harness.swim.tick(now)
    assert harness.state("a") is State.SUSPECT


def test_ping_lost_during_a_refuted_suspicion_is_ignored() -> None:
    harness = Harness("a", "b")
    harness.receive_rumor("a", State.SUSPECT, by="b")
    harness.receive_rumor("a", State.ALIVE, 1001)
    harness.run_until(60.0)
    assert harness.state("a") is State.ALIVE
    assert harness.swim.pending_pings() == 0


def test_silent_suspect_is_declared_down_after_a_left_rumor() -> None:
    harness = Harness("a", "b", "c")
    harness.receive_rumor("a", State.LEFT)
    harness.run_until(0.3)
    assert harness.state("a") is State.SUSPECT
    harness.run_until(0.5)
    assert harness.state("a") is State.LEFT
    assert harness.events == [MemberDown("a", left=True)]


def test_stalled_node_postpones_its_timeouts() -> None:
    harness = Harness("a", "b")
    harness.swim.start(0.0)
    while not harness.sent:
        harness.swim.tick(harness.swim.timers.next_deadline())
    sent_at = harness.swim.timers.next_deadline()
    harness.swim.tick(sent_at + 30.0)
    assert harness.swim.awareness.score > 0
    assert {harness.state(each) for each in "ab"} == {State.ALIVE}
    assert harness.tcp_probes == []


def test_false_rumor_about_self_is_refuted_with_a_higher_incarnation() -> None:
    for state in (State.SUSPECT, State.DEAD, State.LEFT):
        harness = Harness("a")
        harness.receive_rumor("me", state, 1005)
        assert (harness.swim.me.state, harness.swim.me.incarnation) == (State.ALIVE, 1006)
        assert ("me", 1006) in {(each.node_id, each.incarnation) for each in harness.queued_rumors()}


@pytest.mark.parametrize("lie", [{"address": "10.6.6.6:7946"}, {"boot": 9}, {"meta": b"mine"}])
def test_forged_address_boot_or_metadata_of_self_is_refuted(lie: dict[str, Any]) -> None:
    harness = Harness("a")
    harness.swim.on_rumor(ME._replace(**lie), 0.0)
    assert harness.swim.me == ME._replace(incarnation=1001)


def test_unsigned_suspect_rumor_does_not_change_address_or_boot() -> None:
    harness = Harness("a", "b")
    harness.swim.on_rumor(Rumor("a", "10.6.6.6:1", 1005, State.SUSPECT, "b", 7, b"x"), 0.0)
    assert harness.member("a").address == address("a")
    assert harness.updated == [("a", 0), ("b", 0)]


def test_missed_refutation_is_repeated_with_the_ack() -> None:
    harness = Harness("a")
    harness.receive_rumor("me", State.SUSPECT)
    harness.swim.rumors.clear()
    harness.receive_rumor("me", State.SUSPECT)
    harness.swim.on_ping(harness.member("a"), Ping(1, members=0))
    assert harness.swim.me.incarnation == 1001
    assert [each.incarnation for each in harness.sent[-1][2]] == [1001]


def test_implausibly_high_incarnation_is_rejected() -> None:
    harness = Harness("a")
    assert not harness.receive_rumor("me", State.DEAD, 1000 + MAX_JUMP + 1)
    assert not harness.receive_rumor("a", State.ALIVE, 1000 + MAX_JUMP + 1)
    assert harness.swim.me.incarnation == 1000


def test_old_rumors_change_nothing() -> None:
    harness = Harness("a")
    harness.receive_rumor("a", State.ALIVE, 1010)
    harness.receive_rumor("a", State.SUSPECT, 1009, by="b")
    harness.receive_rumor("a", State.DEAD, 1009)
    assert harness.state("a") is State.ALIVE
    assert harness.pings("a") == []


def test_a_dead_member_comes_back_with_a_higher_incarnation_only() -> None:
    harness = Harness("a")
    harness.receive_rumor("a", State.DEAD)
    harness.run_until(2.0)
    assert harness.state("a") is State.DEAD
    harness.receive_rumor("a", State.ALIVE, 1000)
    assert harness.state("a") is State.DEAD
    harness.receive_rumor("a", State.ALIVE, 1001)
    assert harness.events[-1] == MemberUp("a")


def test_changed_metadata_emits_member_changed() -> None:
    harness = Harness("a")
    harness.swim.on_rumor(Rumor("a", address("a"), 1001, State.ALIVE, meta=b"more memory"), 0.0)
    assert harness.events == [MemberChanged("a")]


def test_unknown_dead_member_is_not_added() -> None:
    harness = Harness()
    harness.receive_rumor("x", State.DEAD)
    assert len(harness.swim.members) == 0


def test_digest_depends_on_reachable_members_and_incarnations() -> None:
    one, other = Harness("a"), Harness("a", "b")
    assert one.swim.digest != other.swim.digest
    one.receive_rumor("b", State.ALIVE)
    assert one.swim.digest == other.swim.digest
    one.receive_rumor("b", State.ALIVE, 1001)
    assert one.swim.digest != other.swim.digest
    one.receive_rumor("b", State.DEAD, 1001)
    one.run_until(2.0)
    assert one.swim.digest == Harness("a").swim.digest


def test_ack_goes_to_the_senders_known_address() -> None:
    harness = Harness("a")
    harness.swim.on_ping(harness.member("a"), Ping(7, members=0))
    assert harness.sent == [(address("a"), Ack(7, harness.swim.digest), [])]


def test_ping_request_is_answered_with_an_ack_or_a_nack() -> None:
    for answered in (True, False):
        harness = Harness("a", "b")
        harness.swim.on_ping_request(harness.member("a"), PingRequest(77, "b"), 0.0)
        if answered:
            harness.answer("b")
        harness.run_until(0.17)
        assert harness.sent[-1][:2] == (address("a"), Ack(77) if answered else Nack(77))
        assert len(harness.sent) == 2


def test_relayed_pings_are_bounded() -> None:
    harness = Harness("a", "b")
    for sequence in range(MAX_RELAYS + 5):
        harness.swim.on_ping_request(harness.member("a"), PingRequest(sequence, "b"), 0.0)
    assert len(harness.pings("b")) == harness.swim.pending_pings() == MAX_RELAYS


def test_node_that_left_stops_answering_pings() -> None:
    harness = Harness("a")
    harness.swim.leave(0.0)
    harness.swim.on_ping(harness.member("a"), Ping(7, members=0))
    harness.receive_rumor("me", State.SUSPECT)
    assert harness.sent == []
    assert harness.swim.me.state is State.LEFT


def test_missed_acks_raise_the_health_score() -> None:
    harness = Harness("a", "b", "c", "d", "e")
    harness.swim.start(0.0)
    harness.run_until(5.0)
    assert harness.swim.awareness.score > 0


def test_one_stall_raises_the_health_score_once() -> None:
    harness = Harness(*"abcde")
    for member in "abc":
        harness.receive_rumor(member, State.SUSPECT, by="e")
    harness.swim.tick(30.0)
    assert harness.swim.awareness.score == 1


def test_health_recovers_by_one_point_each_probe_period() -> None:
    harness = Harness("a")
    harness.swim.awareness.add(8)
    harness.swim.start(0.0)
    while (now := harness.swim.timers.next_deadline()) < 8:
        harness.swim.tick(now)
        harness.answer("a", now)
    assert harness.swim.awareness.score == 0


def test_joining_node_relays_only_the_first_few_members() -> None:
    harness = Harness()
    harness.swim.joining = True
    for member in "abcdef":
        harness.receive_rumor(member, State.ALIVE)
    assert [each.node_id for each in harness.queued_rumors()] == ["a", "b", "c"]


def test_joining_node_suspects_nobody_until_its_list_stops_growing() -> None:
    harness = Harness("a")
    harness.swim.joining = True
    harness.swim.start(0.0)
    harness.run_until(1.0)
    assert harness.state("a") is State.ALIVE
    harness.run_until(4.0)
    assert harness.state("a") is State.DEAD


def test_suspect_is_unresponsive_only_while_it_misses_this_nodes_pings() -> None:
    harness = Harness("a", "b", "c", "d")
    for each in "abcd":
        harness.receive_rumor(each, State.SUSPECT, by="x")
    harness.answer("a")
    assert not harness.swim.unresponsive, "a rumor is not enough"
    harness.run_until(0.25)
    assert harness.swim.unresponsive == {"b", "c", "d"}
    harness.answer("b", now=0.25)
    harness.receive_rumor("c", State.ALIVE, 1001, now=0.25)
    assert harness.swim.unresponsive == {"d"}
    harness.run_until(10.0)
    assert harness.state("d") is State.DEAD
    assert not harness.swim.unresponsive


def test_member_is_doubted_from_its_late_ack_until_it_answers() -> None:
    harness = Harness("a")
    harness.swim.start(0.0)

    def run_until(has_happened) -> float:
        while not has_happened():
            harness.swim.tick(now := harness.swim.timers.next_deadline())
        return now

    run_until(lambda: harness.pings("a"))
    assert not harness.swim.doubted(), "on a slow link, a ping is always on its way"
    run_until(lambda: harness.tcp_probes)
    assert (harness.swim.doubted(), harness.swim.unresponsive) == ({"a"}, set())
    now = run_until(lambda: harness.swim.unresponsive)
    assert harness.swim.doubted() == {"a"}
    harness.receive_rumor("a", State.ALIVE, 1001, now=now)
    assert not harness.swim.doubted()
