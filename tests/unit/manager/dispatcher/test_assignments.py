"""The assignment cache: after any changes, it equals one that is built from scratch."""

import random
from typing import Any

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event, State
from swarmnet.manager.dispatcher import assigned_tasks
from swarmnet.manager.dispatcher.assignment import KINDS, Assignments, NodeAssignment
from swarmnet.manager.network.keymanager import request_rotation
from swarmnet.manager.store import Store

NETWORKS, TASKS = 4, 12


def world(nodes: int = 6) -> Store:
    made = Store(new_state())
    local.fill(
        made.state,
        *(local.node(f"w{n}", n) for n in range(1, nodes)),
        *(local.network(f"n{n}", f"10.0.{n}.0/24", n) for n in range(1, NETWORKS)),
        local.service("web"),
    )
    return made


def all_of(assignments: Assignments, state: State) -> dict[str, NodeAssignment]:
    nodes = (assignments.node(each.meta.id) for each in state.all(types.Node))
    return {node.meta.id: assignments.of(node) for node in nodes if node is not None}


def change(state: State, rng: random.Random, nodes: int) -> None:
    """Make one random change to the swarm."""
    node_id, network_id = f"node-w{rng.randrange(1, nodes)}", f"net-n{rng.randrange(1, NETWORKS)}"
    task_id = f"t{rng.randrange(TASKS)}"
    node, task = state.get(types.Node, node_id), state.get(types.Task, task_id)
    what = rng.randrange(10)
    if what == 0 and node is not None:
        local.edit(state, types.Node, node_id, lambda n: setattr(n, "hostname", f"h{rng.randrange(9)}"))
    elif what == 1 and node is not None:
        flag = rng.choice(["fenced", "drained_by_force"])
        local.edit(state, types.Node, node_id, lambda n: setattr(n, flag, not getattr(n, flag)))
    elif what == 2 and node is not None:
        states = [types.NODE_STATE_READY, types.NODE_STATE_DOWN]
        local.edit(state, types.Node, node_id, lambda n: setattr(n, "state", rng.choice(states)))
    elif what == 3:
        if node is None:
            local.put(state, local.node(node_id.removeprefix("node-"), int(node_id.removeprefix("node-w"))))
        elif rng.random() < 0.3:
            local.remove(state, types.Node, node_id)
    elif what == 4 and task is None:
        networks = sorted({network_id, f"net-n{rng.randrange(1, NETWORKS)}"})
        local.put(
            state,
            types.Task(
                meta=types.Meta(id=task_id),
                service_id="svc-web",
                node_id=node_id,
                state=types.TASK_STATE_ASSIGNED,
                spec=types.ServiceSpec(networks=networks, env=["HOST={{.Node.Hostname}}"]),
            ),
        )
    elif what == 5 and task is not None:
        after = rng.choice([types.TASK_STATE_RUNNING, types.TASK_STATE_FAILED])
        local.report(state, task_id, after)
    elif what == 6 and task is not None and rng.random() < 0.5:
        local.edit(state, types.Task, task_id, lambda t: setattr(t, "desired_state", types.TASK_STATE_REMOVE))
    elif what == 6 and task is not None:
        local.remove(state, types.Task, task_id)
    else:
        _change_network(state, network_id, what, rng)


def _change_network(state: State, network_id: str, what: int, rng: random.Random) -> None:
    if what == 7 and state.get(types.KeyScope, network_id) is not None:
        local.commit(state, lambda t: request_rotation(t, [network_id], "requested"))
        step = rotation.number_of(state.get(types.KeyScope, network_id), types.EPOCH_ROLE_CURRENT)  # type: ignore[arg-type]
        local.edit(
            state, store.ScopeSecrets, network_id, lambda s: s.secrets.update({step: rng.randbytes(32)})
        )
    elif what == 8 and state.get(types.Network, network_id) is not None:
        local.edit(
            state,
            types.Network,
            network_id,
            lambda n: n.options.update(policy=rng.choice(["off", "learn", "enforce"])),
        )
    elif what == 9:
        _change_service(state, network_id, rng)


def _change_service(state: State, network_id: str, rng: random.Random) -> None:
    if state.get(types.Service, "svc-db") is None:
        local.put(state, local.service("db", networks=[network_id]))
    elif rng.random() < 0.3:
        local.remove(state, types.Service, "svc-db")
    else:
        names = [rng.choice(["database", "store"])]
        local.edit(
            state,
            types.Service,
            "svc-db",
            lambda s: s.spec.aliases.append(types.NetworkAliases(network=network_id, names=names)),
        )


@pytest.mark.parametrize(("seed", "nodes"), [(seed, (6, 12, 20)[seed % 3]) for seed in range(24)])
@pytest.mark.slow
def test_incremental_assignments_equal_fresh_ones(
    seed: int, nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    store_ = world(nodes)
    state = store_.state
    with store_.subscribe(*KINDS) as changes:
        events: list[Event] = []
        assignments = Assignments(state, ())
        known = all_of(assignments, state)
        apply = local.apply

        def apply_and_notify(*command: Any) -> None:
            for event in apply(*command).events:
                changes.add(event, 0)

        monkeypatch.setattr(local, "apply", apply_and_notify)
        for _ in range(60):
            for _ in range(rng.randrange(1, 4)):
                change(state, rng, nodes)
            events = changes.take() or []
            concerned = assignments.note(events)
            now = all_of(assignments, state)
            assert now == all_of(Assignments(state, ()), state)
            if concerned is not None:
                others = {each for each in now if now[each] != known.get(each)} - concerned
                assert not others, "an assignment changed without being reported"
            known = now


def test_rotation_affects_only_its_holders() -> None:
    store_ = world()
    local.put(
        store_.state,
        types.Task(
            meta=types.Meta(id="t"),
            node_id="node-w2",
            state=types.TASK_STATE_RUNNING,
            spec=types.ServiceSpec(networks=["net-n1"]),
        ),
    )
    assignments = Assignments(store_.state, ())
    scope = store_.state.get(types.KeyScope, "net-n1")
    assert assignments.note([Event(types.KeyScope, scope, scope)]) == {"node-w2"}


def test_rotation_step_that_changes_no_key_affects_no_node() -> None:
    state = world().state
    assignments, concerned = Assignments(state, ()), []
    all_of(assignments, state)
    for phase in (rotation.PREPARE, rotation.SWITCH, rotation.RETIRE):
        old = state.get(types.KeyScope, GOSSIP_SCOPE)
        assert old is not None
        changed = types.KeyScope()
        changed.CopyFrom(old)
        changed.phase = phase
        if phase == rotation.SWITCH:
            changed.epochs[0].role = types.EPOCH_ROLE_PREVIOUS
        local.put(state, changed)
        concerned.append(assignments.note([Event(types.KeyScope, old, changed)]))
    assert concerned == [set(), {f"node-w{n}" for n in range(1, 6)}, set()]


def test_key_change_rebuilds_only_the_keys() -> None:
    store_ = world()
    assignments = Assignments(store_.state, ())
    node = store_.state.get(types.Node, "node-w2")
    assert node is not None
    before = assignments.of(node)
    old = store_.state.get(store.ScopeSecrets, GOSSIP_SCOPE)
    local.edit(store_.state, store.ScopeSecrets, GOSSIP_SCOPE, lambda s: s.secrets.update({1: bytes(32)}))
    assignments.note([Event(store.ScopeSecrets, old, store_.state.get(store.ScopeSecrets, GOSSIP_SCOPE))])
    after = assignments.of(node)
    assert after.keys != before.keys
    assert after.base is before.base


def test_new_service_rebuilds_only_its_network() -> None:
    state = world().state
    spec = types.ServiceSpec(networks=["net-n1"])
    task = types.Task(meta=types.Meta(id="t"), node_id="node-w2", state=types.TASK_STATE_RUNNING, spec=spec)
    local.put(state, task)
    assignments, node = Assignments(state, ()), state.get(types.Node, "node-w2")
    before = assignments.of(node)
    local.put(state, local.service("db", networks=["net-n1"]))
    assert assignments.note([Event(types.Service, None, state.get(types.Service, "svc-db"))]) == {"node-w2"}
    after = assignments.of(node)
    assert "svc-db" in after.networks["net-n1"].services
    assert after.base is before.base


@pytest.mark.parametrize(
    ("update", "previous", "is_joining"),
    [("UPDATING", [], True), ("PAUSED", [], True), ("COMPLETED", [], False), ("UPDATING", ["net-n1"], False)],
)
def test_service_is_joining_a_network_until_the_update_that_adds_it_ends(update, previous, is_joining):
    state, service = world().state, local.service("db", networks=["net-n1"])
    service.update_status.state = types.UpdateState.Value(f"UPDATE_STATE_{update}")
    service.previous_spec.CopyFrom(types.ServiceSpec(name="db", networks=previous))
    task = types.Task(meta={"id": "t"}, node_id="node-w2", state=types.TASK_STATE_RUNNING, spec=service.spec)
    local.put(state, task, service)
    entry = Assignments(state, ()).of(state.get(types.Node, "node-w2")).networks["net-n1"].services["svc-db"]
    assert dispatcher.NetworkService.FromString(entry).joining is is_joining


def test_new_task_is_the_only_one_encoded(monkeypatch: pytest.MonkeyPatch) -> None:
    state, made = world().state, []
    tasks = [
        types.Task(meta=types.Meta(id=id_), node_id="node-w2", state=types.TASK_STATE_ASSIGNED)
        for id_ in "acb"
    ]
    local.put(state, *tasks[:2])
    assignments, node = Assignments(state, ()), state.get(types.Node, "node-w2")
    assignments.of(node)
    monkeypatch.setattr(assigned_tasks, "fill_task", lambda _state, task: made.append(task.meta.id))
    local.put(state, tasks[2])
    assignments.note([Event(types.Task, None, state.get(types.Task, "b"))])
    assert [each.task.meta.id for each in assignments.of(node).base.tasks] == ["a", "b", "c"]
    assert made == ["b"]
    for id_ in "abc":
        old = state.get(types.Task, id_)
        local.remove(state, types.Task, id_)
        assignments.note([Event(types.Task, old, None)])
    assert not assignments._tasks._made["node-w2"]


def test_node_change_affects_only_itself_and_nodes_that_use_it_as_seed() -> None:
    store_ = world(101)
    assignments = Assignments(store_.state, ())
    for state in (types.NODE_STATE_DOWN, types.NODE_STATE_READY):
        old = store_.state.get(types.Node, "node-w50")
        local.edit(store_.state, types.Node, "node-w50", lambda n, state=state: setattr(n, "state", state))  # type: ignore[misc]
        new = store_.state.get(types.Node, "node-w50")
        assert assignments.note([Event(types.Node, old, new)]) == {f"node-w{n}" for n in range(45, 51)}


def test_voucher_of_a_removed_node_is_dropped() -> None:
    store_ = world()
    (kept,) = store_.state.all(store.ClusterSecrets)
    key = b"k" * 32
    local.edit(store_.state, type(kept), kept.meta.id, lambda s: setattr(s, "endpoint_private_key", key))
    for field in ("pair_key", "signing_key"):
        local.edit(store_.state, types.Node, "node-w1", lambda n, field=field: setattr(n, field, bytes(32)))  # type: ignore[misc]
    known = Assignments(store_.state, ())
    old = store_.state.get(types.Node, "node-w1")
    assert old is not None
    assert known.of(old).base.voucher
    local.remove(store_.state, types.Node, "node-w1")
    known.note([Event(types.Node, old, None)])
    assert not known._vouchers._cached


def test_capability_change_affects_no_other_node() -> None:
    store_ = world(101)
    assignments = Assignments(store_.state, ())
    old = store_.state.get(types.Node, "node-w50")
    local.edit(store_.state, types.Node, "node-w50", lambda n: n.capabilities.images.append("web"))
    assert assignments.note([Event(types.Node, old, store_.state.get(types.Node, "node-w50"))]) == {
        "node-w50"
    }


def test_index_allocation_in_the_cluster_affects_no_node() -> None:
    store_ = world()
    assignments = Assignments(store_.state, ())
    old = store_.state.cluster()
    local.edit(store_.state, types.Cluster, "cluster", lambda c: setattr(c, "last_node_index", 7))
    assert assignments.note([Event(types.Cluster, old, store_.state.cluster())]) == set()
    old = store_.state.cluster()
    local.edit(
        store_.state, types.Cluster, "cluster", lambda c: setattr(c, "root_certificate_pem", "another")
    )
    assert assignments.note([Event(types.Cluster, old, store_.state.cluster())]) is None


def test_holders_learn_which_nodes_a_rotation_skipped() -> None:
    state, spec = world().state, types.ServiceSpec(networks=["net-n1"])
    task = types.Task(meta=types.Meta(id="t"), node_id="node-w1", state=types.TASK_STATE_RUNNING, spec=spec)
    local.put(state, task)
    assignments = Assignments(state, ())
    all_of(assignments, state)
    old = state.get(types.KeyScope, "net-n1")
    changed = types.KeyScope()
    changed.CopyFrom(old)
    changed.epochs[-1].skipped.add(nodes=["node-w2"], late=True)
    local.put(state, changed)
    holder = min(assignments.note([Event(types.KeyScope, old, changed)]))
    keys = dispatcher.Keys.FromString(assignments.of(state.get(types.Node, holder)).keys.reveal())
    assert {each.scope: each.skipped for each in keys.scopes if each.skipped} == {old.meta.id: ["node-w2"]}
