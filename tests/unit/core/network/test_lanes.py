"""Lanes and rewritten ports between both ends of a probed tunnel, on a simulated underlay."""

import random

import pytest

from swarmnet.core.network.paths.lanes import Offer
from swarmnet.core.network.paths.path import TICK_S, Path
from swarmnet.core.network.paths.probe import TAG_BYTES, decode, encode

ALL = 0xFF
pytestmark = pytest.mark.parametrize("seed", range(4))


class End:
    """A worker, and the underlay in the direction away from it."""

    def __init__(self, rng, offer):
        self.rng, self.offer = rng, offer
        self.blocked, self.open_ports, self.running = set(), {0}, True
        self.path, self.inbox = self._new_path(), []
        self.used = [0]

    def _new_path(self):
        path = Path(
            encrypted=True,
            may_fall_back=False,
            ipv6=False,
            seed=self.rng.getrandbits(16),
            offer=self.offer,
            behind_nat=False,
        )
        path.lanes.resize(8)
        return path

    def restart(self):
        found, self.path, self.inbox = self.path.findings, self._new_path(), []
        self.path.resume(found)

    @property
    def state(self):
        return self.path.lanes.used, self.path.lanes.obstacle


class Pair:
    def __init__(self, seed, offer=Offer.READY):
        self.rng, self.loss, self.lane_probes = random.Random(seed), 0, 0
        self.a, self.b = End(self.rng, Offer.READY), End(self.rng, offer)
        self.order = self.rng.sample([(self.a, self.b), (self.b, self.a)], 2)

    def run(self, seconds):
        for end, other in self.order * int(seconds / TICK_S):
            if end.running:
                self._tick(end, other)

    def _tick(self, end, other):
        while end.inbox:
            end.path.receive(decode(end.inbox.pop(0)))
        for probe in end.path.tick(1500, alive=other.running):
            self.lane_probes += bool(probe.lane)
            is_lost = probe.lane - 1 in end.blocked or end.path.port.target not in end.open_ports
            if not (is_lost or self.rng.random() < self.loss):
                other.inbox.append(bytes(TAG_BYTES) + encode(probe))
        if end.path.lanes.used != end.used[-1]:
            end.used.append(end.path.lanes.used)


def test_lanes_come_up_at_once_and_stay_through_loss(seed):
    pair = Pair(seed)
    pair.run(5)
    pair.loss = 0.02
    pair.run(600)
    assert pair.a.used == pair.b.used == [0, ALL]
    assert pair.a.state == (ALL, "")


def test_a_blocked_lane_is_left_in_that_direction_and_returns_after_a_while(seed):
    pair = Pair(seed)
    pair.run(10 + seed / 2)
    pair.a.blocked = {3}
    pair.run(10)
    assert (pair.a.state, pair.b.state) == ((ALL & ~8, "blocked"), (ALL, ""))
    pair.a.blocked = set()
    pair.run(9)
    assert pair.a.state == (ALL & ~8, "blocked")
    pair.run(7)
    assert (pair.a.state, pair.a.used) == ((ALL, ""), [0, ALL, ALL & ~8, ALL])


def test_lanes_that_never_worked_are_never_used(seed):
    pair = Pair(seed)
    pair.a.blocked = set(range(8))
    pair.run(15)
    assert (pair.a.state, pair.a.used) == ((0, "blocked"), [0])


@pytest.mark.parametrize(("offer", "obstacle"), [(Offer.NAT, "nat"), (Offer.OPTION, "option")])
def test_both_ends_know_why_one_refuses(seed, offer, obstacle):
    pair = Pair(seed, offer)
    pair.run(30)
    assert (pair.a.state, pair.b.state, pair.lane_probes) == ((0, obstacle), (0, obstacle), 0)


@pytest.mark.parametrize("seconds", [1, 15, 200])
def test_a_restart_changes_no_lane(seed, seconds):
    pair = Pair(seed)
    pair.run(10)
    pair.a.running = False
    pair.run(seconds)
    pair.a.running = True
    pair.a.restart()
    pair.run(30)
    assert pair.a.used == pair.b.used == [0, ALL]


def test_lanes_that_no_network_has_any_more_must_be_probed_again(seed):
    pair = Pair(seed)
    pair.run(10)
    for count in (2, 8):
        pair.a.path.lanes.resize(count)
    assert pair.a.state == (0b11, "")


def test_packets_follow_the_port_that_the_peer_is_seen_from(seed):
    pair = Pair(seed)
    port = pair.a.path.port
    for number in (61000, 1234):
        pair.a.open_ports = {number}
        port.see(number)
        pair.run(60)
        assert (port.target, pair.b.path.blocked) == (number, False)
    port.see(4500)  # the peer follows a port of this end
    pair.b.running = False  # its kernel still carries traffic
    pair.run(60)
    assert port.target == 1234


def test_the_usual_port_is_tried_in_turn_while_the_peer_hears_nothing(seed):
    pair = Pair(seed)
    pair.run(10)
    pair.a.path.port.see(61000)
    for number, seconds in ((0, 20), (61000, 20), (0, 70)):
        pair.a.open_ports = {number}
        pair.run(seconds)
        assert (pair.a.path.port.target, pair.b.path.blocked) == (number, False)


@pytest.mark.parametrize(("behind_nat", "targets"), [(False, {61000}), (True, {61000, 0})])
def test_only_a_host_behind_nat_leaves_the_port_of_a_silent_peer(seed, behind_nat, targets):
    """A restarted worker gossips long before it probes, and meanwhile its kernel carries traffic."""
    pair = Pair(seed)
    pair.a.path = path = Path(
        encrypted=True, may_fall_back=False, ipv6=False, seed=seed, behind_nat=behind_nat, offer=Offer.READY
    )
    pair.a.open_ports = {61000}
    path.port.see(61000)
    pair.run(10)
    tried = set()
    for _ in range(int(300 / TICK_S)):
        path.tick(1500, alive=True)
        tried.add(path.port.target)
    assert tried == targets


def test_a_port_that_has_worked_is_kept_while_the_peer_misses_probes(seed):
    """The probes may use a network that the peer has not set up yet, while its other networks work."""
    pair = Pair(seed)
    pair.a.open_ports = {61000}
    pair.a.path.port.see(61000)
    pair.run(20)
    pair.a.open_ports = set()
    for _ in range(55):
        pair.run(1)
        assert pair.a.path.port.target == 61000
