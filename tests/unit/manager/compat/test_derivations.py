"""The key derivation of each epoch: when a scope starts to use pair secrets, and that it never goes back."""

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_2
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State, Transaction
from swarmnet.manager.compat.derivations import list_if_unsigned
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager, create_scope, replace_keys, request_rotation

EPOCH, PAIRS = types.KEY_DERIVATION_EPOCH, types.KEY_DERIVATION_PAIRS
GOSSIP = types.KEY_DERIVATION_GOSSIP
KEY = bytes(range(32))


def manager(name: str, derivation: types.KeyDerivation.ValueType = GOSSIP) -> types.Node:
    return types.Node(meta=types.Meta(id=f"node-{name}"), role=types.ROLE_MANAGER, key_derivation=derivation)


def task(number: int) -> types.Task:
    return types.Task(
        meta=types.Meta(id=f"task{number}"),
        node_id=f"node-w{number}",
        state=types.TASK_STATE_RUNNING,
        spec=types.ServiceSpec(networks=["net-net"]),
    )


def swarm(*managers: types.Node, keys: tuple[bytes, ...]) -> State:
    """Return a swarm whose workers have these pair keys and one task each on the network."""
    state, numbered = new_state(), list(enumerate(keys, 1))
    nodes = [local.node(f"w{n}", n, pair_key=key, state=types.NODE_STATE_DOWN) for n, key in numbered]
    local.fill(state, *managers, *nodes, local.network("net"), *(task(n) for n, _ in numbered))
    return state


def derivations(state: State, scope_id: str = "net-net") -> list[int]:
    scope = state.get(types.KeyScope, scope_id)
    assert scope is not None
    return [each.derivation for each in scope.epochs]


def rotate(state: State, *scopes: str) -> None:
    """Rotate the scopes. All nodes are down, so the rotation completes immediately."""
    local.commit(state, lambda t: request_rotation(t, scopes or ("net-net",), "requested"))
    local.settle(state, KeyManager(Acknowledgements(state)).plan)


@pytest.mark.parametrize(
    ("managers", "keys", "derivation"),
    [
        ((manager("m1"), manager("m2")), (KEY, KEY), PAIRS),
        ((manager("m1"), manager("m2")), (), PAIRS),
        ((manager("m1"), manager("m2")), (KEY, b""), EPOCH),
        ((manager("m1"), manager("m2", EPOCH)), (KEY, KEY), EPOCH),
    ],
    ids=["all have keys", "nobody holds it", "a 0.1.0 worker", "a 0.1.0 manager"],
)
def test_the_first_epoch_has_pair_secrets_when_all_are_ready(
    managers: tuple[types.Node, ...], keys: tuple[bytes, ...], derivation: int
) -> None:
    state = swarm(*managers, keys=keys)
    assert derivations(state) == [derivation]
    rotate(state, "net-net")
    assert derivations(state) == [derivation]


def test_epoch_keeps_its_derivation_and_the_next_one_upgrades() -> None:
    state = swarm(manager("m1"), keys=(KEY, b""))
    local.edit(state, types.Node, "node-w2", lambda n: setattr(n, "pair_key", KEY))
    local.settle(state, KeyManager(Acknowledgements(state)).plan)
    assert derivations(state) == [EPOCH]
    rotate(state)
    assert derivations(state) == [PAIRS]


def test_older_node_cannot_downgrade_the_derivation() -> None:
    """Otherwise one hostile worker could force all others back to keys that it can derive."""
    state = swarm(manager("m1"), keys=(KEY, KEY))
    local.edit(state, types.Node, "node-w2", lambda n: n.ClearField("pair_key"))
    local.put(state, manager("m2", EPOCH))
    rotate(state)
    assert derivations(state) == [PAIRS]
    scope = state.get(types.KeyScope, "net-net")
    assert scope is not None
    local.commit(state, lambda t: replace_keys(t, scope, local.NOW, local.PERIOD_S))
    assert derivations(state) == [PAIRS]


def test_new_network_uses_pair_secrets_despite_an_old_worker() -> None:
    state = swarm(manager("m1"), keys=(KEY, b""))
    local.commit(state, lambda t: create_scope(t, "other", local.NOW, local.PERIOD_S))
    assert derivations(state, "other") == [PAIRS]


def gossip(state: State) -> list[tuple[int, list[str]]]:
    scope = state.get(types.KeyScope, GOSSIP_SCOPE)
    assert scope is not None
    return [(each.derivation, list(each.unpaired)) for each in scope.epochs]


def set_signing_key(state: State, name: str, key: bytes) -> None:
    """Register the worker with this signing key."""

    def register(node: types.Node) -> None:
        node.address, node.signing_key = "192.0.2.1:7946", key

    def note(transaction: Transaction) -> None:
        node = transaction.get(types.Node, f"node-{name}")
        assert node is not None
        list_if_unsigned(transaction, node)

    local.edit(state, types.Node, f"node-{name}", register)
    local.commit(state, note)


def test_gossip_uses_pair_keys_once_all_workers_and_managers_support_them() -> None:
    state = swarm(manager("m1"), manager("m2", PAIRS), keys=(KEY, KEY))
    set_signing_key(state, "w1", KEY)
    set_signing_key(state, "w2", b"")
    rotate(state, GOSSIP_SCOPE)
    assert gossip(state) == [(EPOCH, [])]
    set_signing_key(state, "w2", KEY)
    rotate(state, GOSSIP_SCOPE)
    assert gossip(state) == [(EPOCH, [])]
    local.edit(state, types.Node, "node-m2", lambda n: setattr(n, "key_derivation", GOSSIP))
    rotate(state, GOSSIP_SCOPE)
    assert gossip(state) == [(PAIRS, [])]


def test_worker_without_a_signing_key_is_listed_and_weakens_no_other() -> None:
    state = swarm(manager("m1"), keys=(KEY, KEY))
    set_signing_key(state, "w1", KEY)
    set_signing_key(state, "w2", KEY)
    rotate(state, GOSSIP_SCOPE)
    assert gossip(state) == [(PAIRS, [])]
    set_signing_key(state, "w2", b"")
    set_signing_key(state, "w2", b"")
    assert gossip(state) == [(PAIRS, ["node-w2"])]
    set_signing_key(state, "w2", KEY)
    assert gossip(state) == [(PAIRS, ["node-w2"])]
    rotate(state, GOSSIP_SCOPE)
    assert gossip(state) == [(PAIRS, [])]


def test_gossip_keeps_pairs_while_a_promoted_manager_has_not_reported() -> None:
    state = swarm(manager("m1"), keys=(KEY,))
    set_signing_key(state, "w1", KEY)
    rotate(state, GOSSIP_SCOPE)
    local.put(state, manager("m2", EPOCH))
    rotate(state, GOSSIP_SCOPE)
    assert gossip(state) == [(PAIRS, [])]


def test_from_cluster_version_0_2_on_every_new_epoch_has_pairs() -> None:
    """Neither manager nor worker has reported anything."""
    state = swarm(manager("m1", EPOCH), keys=(b"",))
    assert derivations(state) == derivations(state, GOSSIP_SCOPE) == [EPOCH]
    local.set_version(state, V0_2)
    local.commit(state, lambda t: create_scope(t, "new", local.NOW, local.PERIOD_S))
    rotate(state, "net-net", GOSSIP_SCOPE)
    assert derivations(state) == derivations(state, GOSSIP_SCOPE) == derivations(state, "new") == [PAIRS]
