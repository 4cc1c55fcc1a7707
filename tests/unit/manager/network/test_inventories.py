"""A worker that is down holds up a network's encryption exactly if it may have the network."""

import pytest
from tests.unit import local_raft as local
from tests.unit.manager.network.steps_swarm import NET, Swarm
from tests.unit.manager.network.test_steps import BOTH, reach_retire

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.datapath.desired import network_name
from swarmnet.core.store.state import Applied, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.dispatcher.registration import register
from swarmnet.manager.transitions.recovery import become_only_manager

W3 = "node-w3"


class Third(Swarm):
    """A swarm with a third worker, and one method for each thing that happens to it."""

    def __init__(self):
        super().__init__()
        local.put(self.state, local.node("w3", 3))
        self.unassigned()

    def assigned(self):
        self.tag = self.acks.inventories.assign(W3, [NET])

    def unassigned(self):
        self.tag = self.acks.inventories.assign(W3, [])

    def reports(self, **fields):
        self.last = dispatcher.KeyReport(scopes=[{"scope": "gossip"}], inventory={"tag": self.tag, **fields})
        self.repeats()

    def repeats(self):
        self.acks.put(W3, self.last)

    def fails_to_remove(self):
        self.reports(namespaces=[network_name(NET)])

    def attaches(self):
        endpoint = types.NetworkEndpoint(meta={"id": "lease"}, node_id=W3, interface={"network_id": NET})
        local.put(self.state, endpoint)

    def mark_down(self, transaction):
        node = transaction.edit(transaction.get(types.Node, W3))
        node.state = types.NODE_STATE_DOWN
        transaction.put(node)
        self.acks.inventories.store_for_down_workers(transaction)

    def down(self):
        local.commit(self.state, self.mark_down)

    def registers(self):
        self.acks.forget(W3)
        hello = dispatcher.Hello(hostname="w3", data_path_address="192.0.2.3")
        local.commit(self.state, lambda transaction: register(transaction, W3, hello))

    def reelected(self):
        self.acks.clear()

    def restore(self):
        me = types.Node(meta={"id": "m"}, role=types.ROLE_MANAGER)
        become_only_manager(self.state, me, self.now, self.state.index + 2)
        self.new_leader()


@pytest.mark.parametrize(
    ("history", "progress"),
    [
        ("reports down", "on"),
        ("reports down new_leader", "on"),
        ("reports registers down", "on"),
        ("assigned reports unassigned reports down", "on"),
        ("down", "incomplete"),
        ("reports reelected down", "incomplete"),
        ("reports assigned unassigned down", "incomplete"),
        ("reports assigned unassigned repeats down", "incomplete"),
        ("reports attaches down", "incomplete"),
        ("fails_to_remove", "incomplete"),
        ("fails_to_remove down new_leader", "incomplete"),
        ("reports assigned new_leader unassigned repeats down", "incomplete"),
        ("reports down registers assigned new_leader down", "incomplete"),
        ("reports down restore", "incomplete"),
    ],
)
async def test_encryption_waits_only_for_a_worker_that_may_have_the_network(history, progress):
    swarm = Third()
    for event in history.split():
        getattr(swarm, event)()
    await reach_retire(swarm)
    swarm.report(*BOTH)
    assert swarm.look() == progress
    assert swarm.network.encrypting.missed_node_ids == ([] if progress == "on" else [W3])


def test_record_is_not_committed_if_the_worker_gains_a_network_meanwhile():
    swarm = Third()
    swarm.reports()
    swarm.mark_down(transaction := Transaction(swarm.state))
    swarm.attaches()
    command = transaction.command(stamp(swarm.now)).SerializeToString()
    assert not isinstance(swarm.state.apply(swarm.state.index + 1, command), Applied)


async def test_record_of_a_worker_off_the_network_encrypts_it_again():
    swarm = Third()
    swarm.reports(switched=["a removed network"])
    assert swarm.look() == "off"
    swarm.reports(switched=[NET])
    assert swarm.look() == "prepare"
    await swarm.update(encrypted=False)
    assert swarm.look(2) == "prepare"
    local.remove(swarm.state, types.Node, W3)
    await swarm.update(encrypted=False)
    assert swarm.look(2) == "off"
