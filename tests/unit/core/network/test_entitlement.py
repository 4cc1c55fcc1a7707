"""A node holds a scope's keys only while it is a trusted worker, with an endpoint there."""

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import entitlement
from swarmnet.core.schema import new_state

SCOPES = ("gossip", "own", "other")


def swarm(**fields):
    """Return a state with one node on the network `own`, and a removed node's endpoint on `other`."""
    state = new_state()
    endpoints = (
        types.NetworkEndpoint(meta={"id": node}, node_id=node, interface={"network_id": network})
        for node, network in (("node", "own"), ("removed", "other"))
    )
    local.put(state, types.Node(meta={"id": "node"}, **{"role": types.ROLE_WORKER, **fields}), *endpoints)
    return state


@pytest.mark.parametrize(
    ("fields", "held"),
    [
        ({}, {"gossip", "own"}),
        ({"drained_by_force": True}, {"gossip"}),
        ({"fenced": True}, set()),
        ({"unconfirmed": True}, set()),
        ({"role": types.ROLE_MANAGER}, set()),
    ],
)
def test_node_gets_the_keys_of_its_own_scopes_only(fields, held):
    state = swarm(**fields)
    assert entitlement.scopes_of(state, "node") == held
    assert entitlement.scopes_of(state, "removed") == set()
    assert {each for each in SCOPES if entitlement.holders(state, each)} == held
    assert {each for each in SCOPES if entitlement.recipients(state, each)} == held


def test_down_node_remains_a_holder_but_is_sent_no_key():
    state = swarm(state=types.NODE_STATE_DOWN)
    assert {each for each in SCOPES if entitlement.holders(state, each)} == {"gossip", "own"}
    assert not any(entitlement.recipients(state, each) for each in SCOPES)
    assert {each for each in SCOPES if entitlement.entitled(state, each)} == {"gossip"}
