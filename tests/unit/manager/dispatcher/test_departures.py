"""Failure detection of workers that have announced a restart or their host's shutdown."""

import pytest
from tests.support.permissive import SoundUplink
from tests.unit import local_raft as local
from tests.unit.core.network.test_nat_causes import CLOUD, GOSSIP, advice
from tests.unit.manager.dispatcher.test_dispatcher_liveness import READY, beating, in_state, replay, swarm
from tests.unit.manager.dispatcher.test_isolated_leader import OWN, FakeUplink, no_evidence

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.manager.dispatcher.liveness import Liveness

RESTART, SHUTDOWN = types.DEPARTURE_RESTART, types.DEPARTURE_SHUTDOWN
W2, W3 = "node-w2", "node-w3"


def announce(state, departure, *node_ids):
    for each in node_ids:
        local.edit(state, types.Node, each, lambda node: setattr(node.capabilities, "departure", departure))


@pytest.mark.parametrize("beats", [[(0, W2)], []], ids=["same leader", "new leader"])
@pytest.mark.parametrize(("period_s", "limit_s"), [(2, 48), (5, 120), (60, 285)])
def test_restarting_worker_is_down_only_after_a_longer_timeout(beats, period_s, limit_s):
    state = swarm(2, period_s=period_s)
    announce(state, RESTART, W2)
    assert replay(state, Liveness(SoundUplink()), beating(OWN, 0, 300) + beats, 300) == {W2: limit_s}


def test_restart_delays_no_other_workers_timeout():
    state = swarm(3)
    announce(state, RESTART, W2)
    beats = [*beating(OWN, 0, 100), (0, W2), (1, W3)]
    assert replay(state, Liveness(FakeUplink(no_evidence, False)), beats, 100) == {W3: 16}


def test_workers_that_restart_together_stay_ready():
    state = swarm(3)
    announce(state, RESTART, OWN, W2, W3)
    replay(state, Liveness(SoundUplink()), [(0, OWN), (0, W2), (0, W3)], 100)
    assert in_state(state, READY) == {OWN, W2, W3}


def test_hosts_that_shut_down_together_do_not_suggest_an_isolated_leader():
    state = swarm(3)
    announce(state, SHUTDOWN, W2, W3)
    beats = [*beating(OWN, 0, 60), (0, W2), (0, W3)]
    assert replay(state, Liveness(FakeUplink(no_evidence, False)), beats, 60) == {W2: 15, W3: 15}
    assert state.get(types.Node, W2).message == "its host shut down"


@pytest.mark.parametrize("departure", [RESTART, SHUTDOWN])
def test_departed_peer_is_no_firewall_problem(departure):
    assert advice(CLOUD, CLOUD, GOSSIP)
    assert not advice(CLOUD, CLOUD | {"capabilities": {"departure": departure}}, GOSSIP)
