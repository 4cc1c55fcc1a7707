"""The allowlist of certificate keys: a replaced key is refused, and the key on a node's disk never is."""

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.types_pb2 import ROLE_MANAGER as MANAGER
from swarmnet.api.v1.types_pb2 import ROLE_WORKER as WORKER
from swarmnet.core.identity import listed_keys as keys
from swarmnet.core.identity.listed_keys import Credential
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S, CLOCK_SKEW_S
from swarmnet.core.schema import new_state

KEY = [Credential(f"key{number}", 100 + number, 900) for number in range(40)]


def worker(current, *pending):
    node = types.Node(meta={"id": "node"})
    keys.confirm_node_key(node, KEY[current], WORKER)
    for each in pending:
        keys.add_node_key(node, KEY[each], WORKER)
    return node


def accepted(node, role=WORKER):
    return [number for number in range(8) if keys.accepts_node(node, KEY[number], role)]


def test_pending_key_replaces_the_others_once_it_is_used():
    node = worker(1, 2, 3)
    keys.confirm_node_key(node, KEY[1], WORKER)
    assert node == worker(1, 2, 3)
    assert (accepted(node), accepted(node, MANAGER)) == ([1, 2, 3], [])
    keys.confirm_node_key(node, KEY[2], WORKER)
    assert node == worker(2)


def test_node_keeps_four_pending_keys_for_each_role():
    node = worker(0, 1, 2, 3, 4, 5, 5)
    assert accepted(node) == [0, 2, 3, 4, 5]
    keys.add_node_key(node, KEY[6], MANAGER)
    assert (accepted(node), accepted(node, MANAGER)) == ([0, 2, 3, 4, 5], [6])


@pytest.mark.parametrize("change", [{}, {"desired_role": MANAGER}, {"demoted": True}])
def test_key_of_the_other_role_lasts_only_while_the_role_changes(change):
    node, unlisted = worker(1), types.Node(**change)
    node.MergeFrom(unlisted)
    keys.add_node_key(unlisted, KEY[2], MANAGER)
    for each in (node, unlisted):
        keys.confirm_node_key(each, KEY[2], MANAGER)
        assert (1 in accepted(each), 2 in accepted(each, MANAGER)) == (bool(change), True)


def test_restored_list_accepts_newer_keys_until_the_node_reports():
    local.put(state := new_state(), worker(5))
    local.commit(state, keys.mark_keys_stale)
    node = types.Node()
    node.CopyFrom(state.get(types.Node, "node"))
    assert (accepted(node), keys.awaits_report(node)) == ([5, 6, 7], True)
    assert keys.accepts_node(node, KEY[5]._replace(fingerprint="of the same second"), WORKER)
    assert not keys.accepts_node(node, None, WORKER)
    keys.confirm_node_key(node, KEY[6], WORKER)
    assert (accepted(node), keys.awaits_report(node)) == ([6], False)


def test_client_keeps_its_most_recently_listed_keys():
    client = types.Client()
    for each in (*KEY[:32], KEY[0], KEY[0], KEY[32]):
        keys.add_client_key(client, each)
    assert [each for each in KEY if keys.is_listed(client.listed_keys, each)] == [KEY[0], *KEY[2:33]]
    assert len(client.listed_keys) == 32


@pytest.mark.parametrize(("client", "allowance"), [(None, 0), (types.Client(), CLOCK_SKEW_S)])
def test_unlisted_client_key_must_be_older_than_the_list(client, allowance):
    cluster = types.Cluster(unlisted_clients_before={"seconds": 50})
    issued, expires = 50 + allowance, 50 + CERTIFICATE_LIFETIME_S + CLOCK_SKEW_S
    assert keys.predates_listing(cluster, client, Credential("key", issued, expires))
    assert not keys.predates_listing(cluster, client, Credential("key", issued + 1, expires))
    assert not keys.predates_listing(cluster, client, Credential("key", issued, expires + 1))
    assert not keys.predates_listing(types.Cluster(), client, Credential("key", 0, 0))


def test_forwarded_credential_round_trips():
    assert keys.decode_credential(KEY[1].encode()) == KEY[1]
    assert keys.decode_credential("key:1") is None
