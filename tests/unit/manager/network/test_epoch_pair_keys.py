"""The leader publishes the pair keys that holders report, and no others."""

import os

from tests.unit import local_raft as local
from tests.unit.manager.network.test_keymanager import NET, Swarm, task

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.keys.epoch_pair_keys import decode
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction

FIRST, SECOND, THIRD = (PairKey(SecretBytes(os.urandom(32))).public for _ in range(3))
LOW_ORDER = bytes(32)


def swarm_at(version: int) -> Swarm:
    swarm = Swarm()
    local.set_version(swarm.state, version)
    return swarm


def report(swarm: Swarm, node_id: str, unpublished: dict[int, bytes], spare: bytes = b"") -> None:
    scope = dispatcher.ScopeReport(scope=NET, unpublished_pair_keys=unpublished, spare_pair_key=spare)
    swarm.acks.put(node_id, dispatcher.KeyReport(scopes=[scope]))


def published(swarm: Swarm, after_s: float = 0) -> dict[int, dict[int, bytes]]:
    swarm.settle(after_s)
    held = swarm.state.get(store.ScopeSecrets, NET)
    assert held is not None
    return {epoch: decode(table) for epoch, table in held.pair_keys.items()}


def test_only_a_holders_valid_keys_of_live_epochs_are_published() -> None:
    swarm = swarm_at(CURRENT)
    report(swarm, "node-w2", {1: FIRST})
    for bad in ({1: LOW_ORDER}, {1: b"short"}, {2: FIRST}):
        report(swarm, "node-w1", bad)
        assert published(swarm) == {}
    report(swarm, "node-w1", {1: SECOND})
    swarm.keys.plan(Transaction(swarm.state), swarm.now)  # this pass fails to commit
    assert published(swarm) == {1: {1: SECOND}}


def test_a_holder_replaces_its_key_at_most_once_a_second() -> None:
    swarm = swarm_at(CURRENT)
    for key, expected in ((FIRST, FIRST), (SECOND, SECOND), (THIRD, SECOND)):
        report(swarm, "node-w1", {1: key})
        assert published(swarm) == {1: {1: expected}}
    assert swarm.settle() == swarm.now + 1
    assert published(swarm, after_s=1) == {1: {1: THIRD}}


def test_a_new_epoch_has_the_spare_key_or_else_the_former_one() -> None:
    for spare, expected in ((SECOND, SECOND), (LOW_ORDER, FIRST), (b"", FIRST)):
        swarm = swarm_at(CURRENT)
        report(swarm, "node-w1", {1: FIRST}, spare)
        swarm.ask(NET)
        assert published(swarm) == {1: {1: FIRST}, 2: {1: expected}}


def send_with_boot_key(swarm, node_id, spare):
    scope = dispatcher.ScopeReport(scope=NET, installed=[1], sending=1, spare_pair_key=spare)
    swarm.acks.put(node_id, dispatcher.KeyReport(scopes=[scope]))


def set_state(swarm, node_id, state):
    local.edit(swarm.state, types.Node, node_id, lambda node: setattr(node, "state", state))


def test_boot_keys_are_replaced_by_a_rotation_that_cuts_off_no_holder():
    swarm = swarm_at(CURRENT)
    local.put(swarm.state, task("other", "node-w2"))
    send_with_boot_key(swarm, "node-w1", FIRST)
    assert published(swarm) == {}
    send_with_boot_key(swarm, "node-w2", SECOND)
    set_state(swarm, "node-w2", types.NODE_STATE_DOWN)
    assert published(swarm) == {}
    set_state(swarm, "node-w2", types.NODE_STATE_READY)
    assert published(swarm) == {2: {1: FIRST, 2: SECOND}}
    assert (swarm.scope(NET).phase, swarm.scope(NET).again) == (types.ROTATION_PHASE_PREPARE, False)


def test_holder_that_never_got_the_epoch_does_not_delay_forward_secrecy():
    swarm = swarm_at(CURRENT)
    local.put(swarm.state, task("other", "node-w2"))
    set_state(swarm, "node-w2", types.NODE_STATE_DOWN)
    assert published(swarm) == {}
    send_with_boot_key(swarm, "node-w1", FIRST)
    assert published(swarm) == {2: {1: FIRST}}
