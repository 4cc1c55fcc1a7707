"""Every report agrees with the real key manager about a node that is down."""

import pytest
from tests.tools.stack_state import connect
from tests.unit import local_raft as local
from tests.unit.control_api import make_swarm
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.keys import rotation
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager, rekey_after_silence, replace_keys

NET = "net-front"
DOWN, READY, RUNNING = types.NODE_STATE_DOWN, types.NODE_STATE_READY, types.TASK_STATE_RUNNING
DUE = local.NOW + local.PERIOD_S
DEADLINE = DUE + 300
KEEPING = f"keeping the key of front until about {stamp(DEADLINE).ToJsonString()}"
CUT_OFF = "cut off from front"
REPORTS = "key ls", "status", "service ps db", "encryption status", "encryption verify front"


class Swarm:
    """w1 and w2 run tasks on the encrypted network, and w2 is down."""

    def __init__(self, host):
        store = make_swarm()
        self.host, self.state, fake = host, store.state, host.manager()
        connect(fake, store)
        fake.answers["GetRaftStatus"] = [
            control.RaftStatus(leader_id="node-m1", members=[{"node_id": "node-m1"}])
        ]
        fake.answers["GetEncryption"] = [control.GetEncryptionResponse()]
        local.set_version(self.state, CURRENT)
        local.put(self.state, service := local.service("db", networks=[NET]))
        for slot in 1, 2:
            where = {"service_id": service.meta.id, "slot": slot, "node_id": f"node-w{slot}"}
            local.put(
                self.state,
                types.Task(
                    meta={"id": f"t{slot}"}, spec=service.spec, state=RUNNING, desired_state=RUNNING, **where
                ),
            )
        self.elect()

    def elect(self):
        self.acks = Acknowledgements(self.state)
        self.keys = KeyManager(self.acks)

    def mark(self, name, state):
        local.edit(self.state, types.Node, f"node-{name}", lambda node: setattr(node, "state", state))

    @property
    def scope(self):
        return self.state.get(types.KeyScope, NET)

    def run_at(self, *times, answering=("w1",)):
        for now in sorted(times * 3):
            local.settle(self.state, self.keys.plan, now=now)
            report = dispatcher.KeyReport()
            for scope in self.state.all(types.KeyScope):
                sending = rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)
                report.scopes.add(
                    scope=scope.meta.id, installed=[e.number for e in scope.epochs], sending=sending
                )
            for name in answering:
                self.acks.put(f"node-{name}", report)

    def says(self, command):
        result = self.host.swarmnet(*command.split())
        return " ".join((result.out + result.err).split())

    def check_reports(self, text):
        for command in REPORTS:
            assert text in self.says(command), command


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    yield from map(Swarm, make_host(tmp_path, capsys, monkeypatch))


def test_down_node_is_cut_off_at_the_reported_time_and_until_it_returns(swarm):
    swarm.check_reports(KEEPING)
    swarm.run_at(DUE, DEADLINE - 60, DEADLINE - 1)
    assert swarm.acks.waiting_for(NET) == ("node-w2",)
    swarm.check_reports(KEEPING)
    swarm.run_at(DEADLINE)
    swarm.check_reports(CUT_OFF)
    swarm.elect()
    swarm.run_at(DEADLINE + 20)
    assert swarm.scope.phase == rotation.STABLE
    swarm.check_reports(CUT_OFF)
    assert swarm.says("key ls --filter=name=front --format={{.KeptBy}}/{{.CutOff}}") == "/w2"
    swarm.mark("w2", READY)
    swarm.run_at(DEADLINE + 30, answering=["w2"])
    assert "Warning" not in swarm.says("key ls")
    swarm.mark("w2", DOWN)
    swarm.check_reports("keeping the key of front")


def test_requested_rotation_cuts_off_a_down_node_which_then_defers_no_other(swarm):
    assert "w2 is down and losing the key of front" in swarm.says("key rotate -d --network=front")
    swarm.run_at(local.NOW, local.NOW + 10)
    swarm.check_reports(CUT_OFF)
    assert not rotation.skipped(swarm.scope.epochs), "that would evict its tasks when it returns"
    local.commit(swarm.state, lambda t: rekey_after_silence(t, [NET], local.NOW + 20))
    swarm.run_at(local.NOW + 20, local.NOW + 30, local.NOW + 40)
    assert [each.number for each in swarm.scope.epochs] == [3]


def test_node_that_goes_down_after_switching_keeps_the_new_key(swarm):
    swarm.mark("w2", READY)
    swarm.run_at(DUE, answering=["w1", "w2"])
    swarm.mark("w2", DOWN)
    swarm.elect()
    swarm.run_at(DUE + 10)
    assert [each.number for each in swarm.scope.epochs] == [2]
    assert "w2 is down and keeping" in swarm.says("key ls")


def test_recovery_cuts_off_a_down_node(swarm):
    local.commit(
        swarm.state, lambda t: replace_keys(t, t.get(types.KeyScope, NET), local.NOW, local.PERIOD_S)
    )
    assert CUT_OFF in swarm.says("key ls")


@pytest.mark.parametrize("command", ["node rm --force w2", "node update --availability=drain --force w2"])
@pytest.mark.parametrize("state", [READY, DOWN, types.NODE_STATE_UNKNOWN])
def test_revocation_names_the_peers_that_cannot_learn_of_it(swarm, command, state):
    local.put(swarm.state, local.node("stranger", 9, state=DOWN, last_networks={}))
    swarm.mark("w1", state)
    said = swarm.says(command)
    assert ("w1 cannot learn of this" in said) == (state != READY)
    assert "stranger" not in said


def test_removal_names_a_peer_whose_task_was_retired(swarm):
    swarm.mark("w1", DOWN)
    local.report(swarm.state, "t1", types.TASK_STATE_ORPHANED)
    assert "w1 cannot learn of this" in swarm.says("node rm w2")


def test_demotion_names_the_workers_that_keep_the_old_keys(swarm):
    assert "w2 cannot learn of this" in swarm.says("node update --role=worker m2")


def test_verify_blames_the_down_node_and_not_a_lack_of_workers(swarm):
    said = swarm.says("encryption verify front")
    assert "has tasks on 2 nodes, but fewer than 2 are up" in said
    assert "join another" not in said
