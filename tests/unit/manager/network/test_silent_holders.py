"""A down node that keeps endpoints: what its peers are told, and when its networks' keys rotate."""

import pytest
from tests.support.assignments import message_of
from tests.unit import local_raft as local
from tests.unit.core.test_audit import key_events

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.endpoints import mac_of, number_of
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event, Transaction
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.endpoint_keys import sign_endpoints
from swarmnet.manager.network.keymanager import KeyManager, rekey_after_silence, rekey_without
from swarmnet.worker.common.assignment import split_assignment

NET = "net-net"
DOWN, READY, UNKNOWN = types.NODE_STATE_DOWN, types.NODE_STATE_READY, types.NODE_STATE_UNKNOWN


def task(name, node):
    return types.Task(
        meta=types.Meta(id=name),
        node_id=f"node-{node}",
        state=types.TASK_STATE_RUNNING,
        desired_state=types.TASK_STATE_RUNNING,
        spec=types.ServiceSpec(name=name, networks=[NET]),
    )


class Swarm:
    """Four workers, of which w2 is down and w4 is not on the network."""

    def __init__(self, version=CURRENT):
        self.state, self.now = new_state(), local.NOW
        nodes = (local.node(f"w{n}", n) for n in range(1, 5))
        tasks = task("client", "w1"), task("db", "w2"), task("web", "w2"), task("cache", "w3")
        local.fill(self.state, *nodes, local.network("net"), *tasks, version=version)
        self.keys, self.assignments = KeyManager(Acknowledgements(self.state)), Assignments(self.state, [])
        self.change("w2", state=DOWN)

    def edit(self, kind, id_, fields, also=lambda transaction: None):
        """Change an object, and return the nodes that get a new assignment."""
        before = self.state.get(kind, id_)

        def decide(transaction):
            changed = transaction.edit(before)
            for name, value in fields.items():
                setattr(changed, name, value)
            transaction.put(changed)
            also(transaction)

        local.commit(self.state, decide)
        return self.assignments.note([Event(kind, before, self.state.get(kind, id_))])

    def change(self, node, **fields):
        return self.edit(types.Node, f"node-{node}", fields)

    def retire(self, name):
        fields = {"state": types.TASK_STATE_ORPHANED}
        return self.edit(types.Task, name, fields, lambda t: rekey_after_silence(t, [NET], self.now))

    def rotation(self, after_s=0):
        """Return the reason of the rotation that is in progress after this time."""
        due = local.settle(self.state, self.keys.plan, now=self.now)
        self.now += after_s
        if due <= self.now:
            local.settle(self.state, self.keys.plan, now=self.now)
        scope = self.state.get(types.KeyScope, NET)
        return scope.reason if len(scope.epochs) > 1 else ""

    def network_of_w1(self):
        message = message_of(self.assignments.of(self.state.get(types.Node, "node-w1")))
        return split_assignment(message.assignment)[0].networks[NET]


def test_peers_learn_which_endpoints_a_down_node_keeps():
    swarm = Swarm()
    assert swarm.network_of_w1().kept["node-w2"].ids == {"db", "web"}
    assert "node-w1" in swarm.retire("web")
    assert swarm.network_of_w1().kept["node-w2"].ids == {"db"}
    swarm.change("w2", state=READY)
    assert not swarm.network_of_w1().kept


def test_list_covers_the_endpoints_from_before_the_silence_only():
    swarm, new = Swarm(), task("new", "w3")
    new.attachments.add(network_id=NET, address="10.0.1.3/24", mac=mac_of("10.0.1.3"))

    def next_number():
        sign_endpoints(Transaction(swarm.state), [new])
        return number_of(new.attachments[0].signature)

    before = next_number()
    swarm.change("w3", state=DOWN)
    assert before <= swarm.network_of_w1().kept["node-w3"].last_number < next_number()


def test_down_node_is_no_peer_while_another_worker_has_its_address():
    swarm = Swarm()
    for address, is_peer in ("192.0.2.2", False), ("192.0.2.4", True), ("192.0.2.2", False):
        assert "node-w1" in swarm.change("w4", data_path_address=address)
        assert ("node-w2" in swarm.network_of_w1().peer_ids) == is_peer


def test_down_node_is_no_peer_of_workers_with_another_ip_version():
    swarm = Swarm()
    for n in 1, 3, 4:
        swarm.change(f"w{n}", data_path_address=f"2001:db8::{n}")
    assert swarm.network_of_w1().peer_ids - {"node-w1"} == {"node-w3"}


@pytest.mark.parametrize("end", [lambda s: s.change("w2", state=READY), lambda s: s.retire("db")])
def test_rotation_waits_until_no_holder_is_silent(end):
    swarm = Swarm()
    swarm.retire("web")
    assert not swarm.rotation(after_s=3600)
    end(swarm)
    assert swarm.rotation(after_s=10) == "node down"


@pytest.mark.parametrize("state", [DOWN, UNKNOWN])
def test_rotation_spares_a_node_whose_silence_is_noticed_a_heartbeat_later(state):
    swarm = Swarm()
    swarm.retire("web")
    swarm.retire("db")
    assert not swarm.rotation(after_s=5)
    swarm.change("w3", state=state)
    assert not swarm.rotation(after_s=3600)
    swarm.change("w3", state=READY)
    assert swarm.rotation(after_s=10) == "node down"


@pytest.mark.parametrize("reason", ["node removed", "node left"])
@pytest.mark.parametrize(("node", "knows_key"), [("w2", True), ("w3", True), ("w4", False)])
def test_departure_of_a_node_that_knows_the_key_ends_the_wait(node, knows_key, reason):
    swarm = Swarm()
    swarm.change("w3", state=DOWN)
    swarm.retire("cache")
    assert not swarm.rotation(after_s=60)
    if reason == "node left":
        swarm.change(node, state=DOWN, absence=types.ABSENCE_LEFT)
    else:
        local.commit(swarm.state, lambda t: rekey_without(t, f"node-{node}", reason))
    assert swarm.rotation() == (reason if knows_key else "")


def test_scheduled_key_is_issued_to_a_down_node_only_when_it_returns():
    swarm = Swarm()
    before = swarm.state.index
    swarm.retire("web")
    assert swarm.rotation(after_s=local.PERIOD_S) == "scheduled"
    assert entitled(swarm.state, NET) == {"node-w1", "node-w3"}
    assert "issue net-net:2 w1,w3 (scheduled)" in key_events(swarm.state, before)
    swarm.change("w2", state=READY)
    assert [each for each in key_events(swarm.state, before) if "w2" in each] == [
        "issue gossip:1 gossip:2 net-net:1 net-net:2 w2 (node returned)"
    ]
