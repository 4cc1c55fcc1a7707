"""Both ends of a probed tunnel on a simulated underlay with loss, blocks and narrow links."""

import random

import pytest

from swarmnet.core.network.datapath.desired import Fallback
from swarmnet.core.network.paths.lanes import Offer
from swarmnet.core.network.paths.path import TICK_S, Delivery, Path
from swarmnet.core.network.paths.probe import PAYLOAD_BYTES, TAG_BYTES, decode, encode

NONE, READY, SENDING = Fallback
ESP, UDP = False, True
pytestmark = pytest.mark.parametrize("seed", range(8))


class End:
    """A worker, and the underlay in the direction away from it."""

    def __init__(self, rng, **options):
        self.options = {"encrypted": True, "may_fall_back": True, "ipv6": False}
        self.options |= {"offer": Offer.READY, "behind_nat": False} | options
        self.path = Path(**self.options, seed=rng.getrandbits(16))
        self.interface = self.carries = 9001
        self.drops, self.inbox, self.running = set(), [], True
        self.gossips, self.deliveries = True, set()
        self.has_traffic, self.full_size_probes = True, 0
        self.changes = [self.state]
        self.lossy, self.probes = [False], 0

    @property
    def state(self):
        return self.path.blocked, self.path.fallback is SENDING, self.path.mtu(self.interface)

    def restart(self, rng):
        old, new = self.path, Path(**self.options, seed=rng.getrandbits(16))
        new.fallback, new.peer_mtu, new.search.limit = old.fallback, old.peer_mtu, old.search.limit
        self.path, self.inbox, self.running = new, [], True


class Pair:
    def __init__(self, seed, loss=0.0, **options):
        self.rng, self.loss = random.Random(seed), loss
        self.a, self.b = End(self.rng, **options), End(self.rng, **options)
        self.order = self.rng.sample([(self.a, self.b), (self.b, self.a)], 2)
        self.run(10 + 1.5 * seed)

    def run(self, seconds):
        for _ in range(int(seconds / TICK_S)):
            for end, other in self.order:
                if end.running:
                    self._tick(end, other)

    def fall_idle(self):
        self.a.has_traffic = self.b.has_traffic = False
        self.run(40)
        self.a.full_size_probes = self.b.full_size_probes = 0
        return self

    def _tick(self, end, other):
        has_sas = NONE not in (end.path.fallback, other.path.fallback)
        while end.inbox:
            end.path.receive(decode(end.inbox.pop(0)))
        if end.has_traffic:
            end.path.note_traffic()
        for probe in end.path.tick(end.interface, alive=other.gossips):
            end.probes += 1
            end.full_size_probes += bool(probe.size)
            passes = probe.in_udp not in end.drops and probe.size <= end.carries
            if passes and (has_sas or not probe.in_udp) and self.rng.random() >= self.loss:
                other.inbox.append(bytes(TAG_BYTES) + encode(probe))
        if end.path.loss.is_lossy != end.lossy[-1]:
            end.lossy.append(end.path.loss.is_lossy)
        end.deliveries.add(end.path.delivery)
        if end.state != end.changes[-1]:
            end.changes.append(end.state)

    @property
    def fallbacks(self):
        return self.a.path.fallback, self.b.path.fallback


@pytest.mark.parametrize("encrypted", [False, True])
def test_loss_changes_nothing(seed, encrypted):
    pair = Pair(seed, loss=0.1, encrypted=encrypted, may_fall_back=encrypted)
    pair.run(1800)
    assert pair.a.changes == pair.b.changes == [(False, False, 0)]


@pytest.mark.parametrize("back", [READY, SENDING])
def test_blocked_esp_falls_back_in_that_direction_and_returns(seed, back):
    pair = Pair(seed)
    assert pair.fallbacks == (NONE, NONE)
    pair.a.drops, pair.b.drops = {ESP}, {ESP} if back is SENDING else set()
    pair.run(8)
    assert pair.fallbacks == (SENDING, back)
    pair.loss = 0.1
    pair.run(600)
    pair.loss, pair.a.drops, pair.b.drops = 0, set(), set()
    pair.run(50)
    assert pair.fallbacks == (SENDING, back)
    pair.run(80)
    assert pair.fallbacks == (NONE, NONE)
    assert len(pair.a.changes) == 3


@pytest.mark.parametrize("both_ways", [False, True])
@pytest.mark.parametrize("transport", ["plain", "esp", "udp"])
@pytest.mark.parametrize("has_traffic", [False, True])
def test_both_ends_know_of_a_dead_tunnel_and_of_its_repair(seed, transport, both_ways, has_traffic):
    pair = Pair(seed, encrypted=transport != "plain", may_fall_back=transport != "plain")
    pair.a.has_traffic = pair.b.has_traffic = has_traffic
    usual = pair.a.drops = pair.b.drops = {ESP} if transport == "udp" else set()
    pair.run(60)
    assert pair.a.path.delivery is pair.b.path.delivery is Delivery.WORKING
    pair.a.drops, pair.b.drops = {ESP, UDP}, {ESP, UDP} if both_ways else usual
    pair.run(8.5)
    pair.a.deliveries = pair.b.deliveries = seen = set()
    pair.run(200)
    assert seen == {Delivery.DEAD}
    pair.a.drops = pair.b.drops = usual
    pair.run(6)
    assert pair.a.path.delivery is pair.b.path.delivery is Delivery.WORKING


@pytest.mark.parametrize("drops", [set(), {ESP}])
@pytest.mark.parametrize("restarts", [False, True])
def test_the_tunnel_of_a_stopped_worker_is_not_dead_at_either_end(seed, drops, restarts):
    pair = Pair(seed)
    pair.a.drops = pair.b.drops = drops
    pair.run(60)
    pair.a.deliveries = pair.b.deliveries = seen = set()
    pair.a.running = False
    pair.run(2)
    pair.a.gossips = False
    pair.run(60)
    pair.a.running = pair.a.gossips = True
    if restarts:
        pair.a.restart(pair.rng)
    pair.run(30)
    assert Delivery.DEAD not in seen


@pytest.mark.parametrize("both_ways", [False, True])
def test_a_tunnel_is_dead_although_its_peer_flaps_in_gossip(seed, both_ways):
    pair = Pair(seed, encrypted=both_ways, may_fall_back=both_ways)
    pair.a.drops, pair.b.drops = {ESP, UDP}, {ESP, UDP} if both_ways else set()
    for pair.b.gossips in [True, False, False, False] * 11:
        pair.run(TICK_S)
    assert pair.a.path.delivery is Delivery.DEAD


def test_fallback_ends_early_if_only_esp_works(seed):
    pair = Pair(seed)
    pair.a.drops = {ESP}
    pair.run(30)
    pair.a.drops = {UDP}
    pair.run(12)
    assert pair.fallbacks == (READY, READY)


@pytest.mark.parametrize(("may_fall_back", "drops"), [(True, {ESP, UDP}), (False, {ESP})])
def test_only_the_receiver_reports_a_block_until_it_ends(seed, may_fall_back, drops):
    pair = Pair(seed, may_fall_back=may_fall_back)
    pair.a.drops = drops
    pair.run(22)
    assert pair.b.path.blocked
    pair.run(200)
    pair.a.drops = set()
    pair.run(3)
    assert not pair.b.path.blocked
    pair.run(60)
    assert (len(pair.a.changes), len(pair.b.changes)) == (1, 3)


@pytest.mark.parametrize("drops", [set(), {ESP}])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_stalled_or_restarted_worker_changes_no_transport_or_mtu(seed, drops, restarts):
    pair = Pair(seed)
    pair.a.drops, pair.b.drops, pair.a.carries = drops, drops, 1500
    pair.run(60)
    pair.a.changes, pair.b.changes = [pair.a.state], [pair.b.state]
    for seconds in (1, 15, 200):
        pair.a.running = False
        pair.run(seconds)
        pair.a.running = True
        if restarts:
            pair.a.restart(pair.rng)
        pair.run(90)
    assert pair.a.changes == [(False, bool(drops), 1500)]
    assert pair.b.changes == [(blocked, bool(drops), 0) for blocked in (False, True, False)]


@pytest.mark.parametrize("step", [1, 4])
def test_the_mtu_follows_the_path_down_and_up(seed, step):
    pair = Pair(seed, encrypted=step == 4)
    sizes = pair.rng.randrange(1500, 8000), pair.rng.randrange(576, 1400), 1450, 9001
    for pair.a.carries in sizes:
        pair.run(25)
        assert pair.a.state[2] == pair.a.carries % 9001 // step * step
        pair.loss = 0.1
        pair.run(300)
        pair.loss = 0
    assert (len(pair.a.changes), len(pair.b.changes)) == (5, 1)


@pytest.mark.parametrize("encrypted", [False, True])
def test_an_idle_path_is_measured_rarely_unless_it_is_narrow(seed, encrypted):
    pair = Pair(seed, encrypted=encrypted).fall_idle()
    pair.run(600)
    assert {pair.a.full_size_probes, pair.b.full_size_probes} <= {4, 5}
    pair.a.carries = 1400
    pair.run(140)
    assert pair.a.state[2] == 1400
    pair.a.carries = 9001
    pair.run(30)
    assert pair.a.state[2] == 0


@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize("sender", ["a", "b"])
@pytest.mark.parametrize("in_trial", [False, True])
def test_one_packet_in_either_direction_has_an_idle_path_measured_at_once(seed, encrypted, sender, in_trial):
    pair = Pair(seed, encrypted=encrypted).fall_idle()
    while in_trial and not pair.a.full_size_probes:
        pair.run(TICK_S)
    pair.a.carries = 1400
    getattr(pair, sender).path.note_traffic()
    pair.run(7)
    assert pair.a.state[2] == 1400


def test_an_idle_path_is_measured_when_an_interface_widens(seed):
    pair = Pair(seed)
    pair.b.interface = pair.a.carries = 1500
    pair.fall_idle().b.interface = 9001
    pair.run(25)
    assert pair.a.state[2] == 1500


def test_the_mtu_follows_the_peers_interface(seed):
    pair = Pair(seed)
    for pair.b.interface in (1450, 9001):
        pair.run(3)
        assert (pair.a.state[2], pair.b.state[2]) == (pair.b.interface % 9001, 0)
        pair.run(60)


@pytest.mark.parametrize(("name", "values"), [("drops", ({ESP}, set())), ("carries", (1500, 9001))])
def test_a_flapping_underlay_is_followed_ever_more_slowly(seed, name, values):
    pair = Pair(seed)
    for value in values * 20:
        setattr(pair.a, name, value)
        pair.run(80)
    assert 3 <= len(pair.a.changes) <= 20


def test_arbitrary_probes_keep_sizes_within_bounds(seed):
    pair = Pair(seed)
    assert decode(bytes(23)) is None
    path = pair.a.path
    for _ in range(500):
        probe = decode(pair.rng.randbytes(PAYLOAD_BYTES))
        size, mtu = pair.rng.choices([0, 1, 576, 1500, 9000, 65535], k=2)
        path.receive(
            probe._replace(size=0, heard_trial=path.search.trial, heard_size=size, interface_mtu=mtu)
        )
        assert all(encode(each) and each.size <= 9001 for each in path.tick(9001, alive=True))
        assert 576 <= (path.mtu(9001) or 9001) <= 9001


def test_a_dead_path_revives_as_soon_as_a_rebooted_peer_hears_it(seed):
    pair = Pair(seed, encrypted=False, may_fall_back=False)
    pair.a.drops = pair.b.drops = {ESP}
    pair.run(30 + seed / 2)
    assert pair.a.path.delivery is Delivery.DEAD
    pair.a.drops = pair.b.drops = set()
    pair.b.path = Path(**pair.b.options, seed=1)
    pair.run(3)
    assert pair.a.path.delivery is Delivery.WORKING


@pytest.mark.parametrize("transport", ["plain", "esp", "udp"])
def test_packet_loss_is_reported_once_and_clears(seed, transport):
    pair = Pair(seed, encrypted=transport != "plain", may_fall_back=transport != "plain")
    pair.a.drops = pair.b.drops = {ESP} if transport == "udp" else set()
    pair.fall_idle().loss = 0.3
    pair.run(110)
    assert pair.a.lossy == pair.b.lossy == [False, True]
    pair.run(300)
    pair.loss = 0
    pair.run(35)
    assert pair.a.lossy == pair.b.lossy == [False, True, False]
    pair.a.probes = 0
    pair.run(60)
    assert pair.a.probes <= {"plain": 17, "esp": 32, "udp": 64}[transport]


def test_outages_stalls_restarts_and_fallbacks_are_no_packet_loss(seed):
    pair = Pair(seed)
    for _ in range(40):
        fault = pair.rng.choice(["stall", "restart", {ESP}, {ESP, UDP}])
        pair.a.running = isinstance(fault, set)
        pair.a.drops = fault if pair.a.running else set()
        pair.run(pair.rng.choice([1, 3, 8, 30]))
        if fault == "restart":
            pair.a.restart(pair.rng)
        pair.a.running, pair.a.drops = True, set()
        pair.run(8)
    assert pair.a.lossy == pair.b.lossy == [False]


def test_heavy_loss_does_not_lower_the_mtu(seed):
    pair = Pair(seed, loss=0.5)
    pair.a.interface = pair.b.interface = 580  # one step above the floor, where loss misleads most easily
    pair.run(1200)
    assert {mtu for end in (pair.a, pair.b) for *_, mtu in end.changes} == {0}
