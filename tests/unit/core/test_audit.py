"""The audit events that are derived from changes of keys, nodes and other objects."""

import tracemalloc
from typing import Any, Final

import pytest
from tests.unit import local_raft as local
from tests.unit.manager.network.test_keymanager import NET, Swarm, task

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_3, V0_4, V0_6, V0_7
from swarmnet.core.limits import KEPT_EVENT_BYTES
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.core.store import events
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.network.keymanager import create_scope, rekey_without, replace_keys, request_rotation


def key_events(state: State, after: int = 0) -> list[str]:
    """Return the key events after a Raft index, each as `action scope:epoch ... node,... (reason)`."""
    return [
        f"{event.action} {' '.join(f'{s.id}:{s.epoch}' for s in event.subjects)} "
        f"{','.join(n.removeprefix('node-') for n in event.nodes)} ({event.reason})"
        for event in state.all(types.Event)
        if event.type == types.EVENT_TYPE_KEY and event.meta.version > after
    ]


def object_events(state: State, after: int = 0) -> list[tuple[str, str, dict[str, str]]]:
    return [
        (
            types.EventType.Name(event.type)[11:].lower() + " " + event.action,
            event.subjects[0].name,
            dict(event.attributes),
        )
        for event in state.all(types.Event)
        if event.type != types.EVENT_TYPE_KEY and event.meta.version > after
    ]


def test_rotation_logs_each_step_with_epoch_nodes_and_reason() -> None:
    swarm = Swarm()
    before = swarm.state.index
    swarm.ask(NET)
    for _ in range(3):
        swarm.settle()
        swarm.acknowledge("node-w1")
    swarm.settle(after_s=10)
    assert key_events(swarm.state, before) == [
        "rotate net-net:1  (requested)",
        "create net-net:2  (requested)",
        "issue net-net:2 w1 (requested)",
        "switch net-net:2  (requested)",
        "acknowledge net-net:2 w1 (requested)",
        "retire net-net:1  (requested)",
    ]


@pytest.mark.parametrize("steps_before", [0, 1, 2])
def test_queued_rotation_is_logged_with_its_own_reason(steps_before: int) -> None:
    swarm = Swarm()
    before = swarm.state.index
    swarm.ask(NET)
    for step in range(8):
        swarm.settle(after_s=10)
        if step == steps_before:
            local.commit(swarm.state, lambda t: request_rotation(t, [NET], "node removed"))
        swarm.acknowledge("node-w1")
    assert [
        each for each in key_events(swarm.state, before) if each.startswith(("rotate", "create", "retire"))
    ] == [
        "rotate net-net:1  (requested)",
        "create net-net:2  (requested)",
        f"rotate net-net:{2 if steps_before else 1}  (node removed)",
        "create net-net:3  (node removed)",
        "retire net-net:1  (requested)",
        "retire net-net:2  (node removed)",
    ]
    assert not swarm.scope(NET).again_reason


def test_equal_events_of_one_command_are_merged() -> None:
    state = new_state()
    local.fill(state, local.network("a", "10.0.1.0/24", 1), local.network("b", "10.0.2.0/24", 2))
    before = state.index

    def rotate(transaction: Transaction) -> None:
        for scope in transaction.scan(types.KeyScope):
            changed = transaction.edit(scope)
            changed.again, changed.reason = True, "requested"
            transaction.put(changed)

    local.commit(state, rotate)
    (event,) = (each for each in state.all(types.Event) if each.meta.version > before)
    assert [(s.id, s.name) for s in event.subjects] == [("gossip", "gossip"), ("net-a", "a"), ("net-b", "b")]


def test_a_node_gets_a_networks_keys_with_its_first_task_and_loses_them_with_its_last() -> None:
    swarm = Swarm()
    before = swarm.state.index
    local.put(swarm.state, task("one", "node-w2", types.TASK_STATE_ASSIGNED), task("two", "node-w2"))
    for name, state in (("one", types.TASK_STATE_RUNNING), ("two", types.TASK_STATE_FAILED)):
        local.report(swarm.state, name, state)
    assert key_events(swarm.state, before) == ["issue net-net:1 w2 (task assigned)"]
    local.report(swarm.state, "one", types.TASK_STATE_SHUTDOWN)
    assert key_events(swarm.state, before)[1:] == ["withdraw net-net:1 w2 (last task ended)"]


def test_an_epoch_made_together_with_a_new_holder_is_issued_to_it_once() -> None:
    swarm = Swarm()
    before = swarm.state.index
    swarm.ask(NET)

    def both(transaction: Transaction) -> None:
        scope = transaction.edit(swarm.scope(NET))
        scope.epochs.add(number=2, role=types.EPOCH_ROLE_NEXT)
        scope.phase, scope.again = types.ROTATION_PHASE_PREPARE, False
        transaction.put(scope)
        transaction.put(task("late", "node-w2"))

    local.commit(swarm.state, both)
    assert key_events(swarm.state, before)[1:] == [
        "issue net-net:1 net-net:2 w2 (task assigned)",
        "create net-net:2  (requested)",
        "issue net-net:2 w1 (requested)",
    ]


@pytest.mark.parametrize(
    ("version", "second_holder", "expected"), [(V0_4, False, []), (V0_4, True, ["w2"]), (V0_3, False, [""])]
)
def test_acknowledge_event_is_omitted_if_all_holders_were_skipped(
    version: int, second_holder: bool, expected: list[str]
) -> None:
    swarm = Swarm()
    local.set_version(swarm.state, version)
    if second_holder:
        local.put(swarm.state, task("other", "node-w2"))
    swarm.ask(NET)
    for _ in range(6):
        swarm.settle(after_s=300)
        swarm.acknowledge("node-w2")
    logged = key_events(swarm.state)
    assert "retire net-net:1  (requested)" in logged
    assert [each.split(" ")[2] for each in logged if each.startswith("acknowledge net-net:2")] == expected


def test_fence_event_names_the_keys_and_the_reason() -> None:
    swarm = Swarm()
    swarm.ask(NET)
    swarm.settle()
    for _ in range(2):  # the leader's own wait must expire too
        swarm.settle(after_s=300)
    (fence,) = (each for each in key_events(swarm.state) if each.startswith("fence "))
    assert fence == "fence net-net:2 w1 (no acknowledgement within 300 s: the node reported no error)"
    assert not [each for each in key_events(swarm.state) if each.startswith("withdraw ")]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda t, n: t.remove(n), "node removed"),
        (lambda t, n: t.put(_as_manager(t.edit(n))), "node promoted"),
    ],
)
def test_removed_or_promoted_node_loses_all_its_keys(change, reason: str) -> None:  # type: ignore[no-untyped-def]
    swarm = Swarm()
    before = swarm.state.index

    def go(transaction: Transaction) -> None:
        node = transaction.get(types.Node, "node-w1")
        rekey_without(transaction, "node-w1", reason)
        change(transaction, node)

    local.commit(swarm.state, go)
    assert key_events(swarm.state, before) == [
        f"withdraw gossip:1 net-net:1 w1 ({reason})",
        f"rotate gossip:1 net-net:1  ({reason})",
    ]


def _as_manager(node: types.Node) -> types.Node:
    node.role = types.ROLE_MANAGER
    return node


def test_a_joining_node_gets_gossips_key_and_a_removed_network_retires_its_own() -> None:
    swarm = Swarm()
    before = swarm.state.index
    local.put(swarm.state, local.node("w3", 3))
    local.remove(swarm.state, types.KeyScope, NET)
    assert key_events(swarm.state, before) == [
        "issue gossip:1 w3 (node joined)",
        "retire net-net:1  (network removed)",
    ]


def test_a_recovered_swarm_replaces_its_keys() -> None:
    swarm = Swarm()
    before = swarm.state.index
    local.commit(swarm.state, lambda t: replace_keys(t, swarm.scope(GOSSIP_SCOPE), local.NOW, 60))
    assert [each.partition(" ")[0] for each in key_events(swarm.state, before)] == [
        "create",
        "issue",
        "switch",
        "retire",
    ]
    assert all(each.endswith("(swarm recovered)") for each in key_events(swarm.state, before))


def test_object_events_use_dockers_actions_and_attributes() -> None:
    swarm = Swarm()
    before = swarm.state.index
    local.edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
    local.edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n, "message", "no heartbeat"))
    local.put(swarm.state, local.service("web", 2))
    local.edit(swarm.state, types.Service, "svc-web", lambda s: setattr(s.spec, "replicas", 3))
    local.edit(
        swarm.state, store.ClusterSecrets, "cluster", lambda s: setattr(s, "worker_token_secret", bytes(16))
    )
    local.edit(swarm.state, types.Cluster, "cluster", lambda c: setattr(c, "root_digest", "other"))
    local.remove(swarm.state, types.Network, NET)
    assert object_events(swarm.state, before) == [
        ("node update", "w1", {"state.old": "ready", "state.new": "down"}),
        ("service create", "web", {}),
        ("service update", "web", {"replicas.old": "2", "replicas.new": "3"}),
        ("swarm join-token-rotate", "", {"role": "worker"}),
        ("swarm root-rotate", "", {"digest": "other"}),
        ("network remove", "net", {}),
    ]


def test_events_contain_no_key_material() -> None:
    swarm = Swarm()
    secrets = set(swarm.secrets(NET).values())
    swarm.ask(NET)
    for _ in range(3):
        swarm.settle()
        swarm.acknowledge("node-w1")
        secrets |= set(swarm.secrets(NET).values())
    everything = b"".join(each.SerializeToString() for each in swarm.state.all(types.Event))
    assert len(secrets) == 2
    assert not [each for each in secrets if each in everything or each.hex().encode() in everything]


def test_events_have_ascending_ids_and_the_time_of_their_change() -> None:
    state = Swarm().state
    ids = [each.meta.id for each in state.all(types.Event)]
    assert ids == sorted(set(ids))
    assert {each.meta.created_at.seconds for each in state.all(types.Event)} == {int(local.NOW)}
    restored = new_state()
    restored.restore(state.freeze()())
    assert list(restored.all(types.Event)) == list(state.all(types.Event))


def refused(state: State, count: int) -> None:
    transaction = Transaction(state)
    for number in range(count):
        transaction.add_event(
            types.Event(type=types.EVENT_TYPE_KEY, action="refuse", reason=f"number {number}", count=1)
        )
    command = transaction.command(stamp(local.NOW))
    assert command is not None
    state.apply(state.index + 1, command.SerializeToString())


def test_full_category_evicts_only_its_own_oldest_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Repeated refusals evict only refusals, also after a restart."""
    monkeypatch.setitem(events._CAPACITIES, "refusals", 3)
    state = Swarm().state
    rest = key_events(state)
    refused(state, 2)
    restored = new_state()
    restored.restore(state.freeze()())
    for replica in (state, restored):
        refused(replica, 2)
        reasons = [e.reason for e in replica.all(types.Event) if e.action == "refuse"]
        assert reasons == ["number 1", "number 0", "number 1"]
        assert key_events(replica)[: len(rest)] == rest


def _event(type_: types.EventType.ValueType, action: str, reason: str = "", **fields: Any) -> types.Event:
    return types.Event(type=type_, action=action, reason=reason, **fields)


KEY, NODE, SWARM = types.EVENT_TYPE_KEY, types.EVENT_TYPE_NODE, types.EVENT_TYPE_SWARM
W1 = [types.EventSubject(id="w1")]


@pytest.mark.parametrize(
    ("category", "valuable", "noise"),
    [
        ("accesses", _event(SWARM, "join-token-show"), _event(SWARM, "credentials-renew", subjects=W1)),
        ("keys", _event(KEY, "create", "scheduled"), _event(KEY, "issue", "task assigned", nodes=["w1"])),
        ("keys", _event(KEY, "fence", "late", nodes=["w2"]), _event(KEY, "create", "node left")),
        ("others", _event(NODE, "create", subjects=W1), _event(NODE, "update", subjects=W1)),
        ("notices", _event(NODE, "repair", nodes=["w2"]), _event(NODE, "repair", nodes=["w1"])),
        ("refusals", _event(KEY, "refuse", nodes=["w2"]), _event(KEY, "refuse", nodes=["w1"])),
    ],
)
def test_one_worker_or_reader_pushes_out_only_its_own_events(
    monkeypatch: pytest.MonkeyPatch, category: str, valuable: types.Event, noise: types.Event
) -> None:
    monkeypatch.setitem(events._CAPACITIES, category, 8)
    state, restored = new_state(), new_state()

    def add_event(replica: State, event: types.Event, count: int) -> None:
        for _ in range(count):
            local.commit(replica, lambda transaction: transaction.add_event(event))

    add_event(state, valuable, 2)
    first = list(state.all(types.Event))
    add_event(state, noise, 20)
    restored.restore(state.freeze()())
    for replica in (state, restored):
        add_event(replica, noise, 20)
    kept = list(state.all(types.Event))
    assert (kept[:2], len(kept), kept[-1].meta.version) == (first, 8, state.index)
    assert list(restored.all(types.Event)) == kept


def test_large_events_are_limited_by_total_size() -> None:
    state, long = new_state(), "x" * (KEPT_EVENT_BYTES // 64)
    for number in range(1, 41):
        local.put(state, local.network(f"{long}{number}", index=number))  # the event has its name and its id
    kept = list(state.all(types.Event))
    assert 20 < len(kept) < 33
    assert kept[-1].subjects[0].name == f"{long}40"


EVENTS: Final = 1_000


def test_derived_and_received_events_take_little_memory() -> None:
    """A manager keeps about 20,000 events."""
    facts = [
        events.Facts(types.EVENT_TYPE_KEY, "issue", (f"node-{n}",), "requested", (), [(f"net-{n}", "net", n)])
        for n in range(EVENTS)
    ]
    kept = []
    tracemalloc.start()
    try:
        kept += [events.LoggedEvent(1, n, (1, 0), each) for n, each in enumerate(facts)]
        made, _ = tracemalloc.get_traced_memory()
        received = [events.logged_event(each.message()) for each in kept]
        both, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [each.message() for each in received] == [each.message() for each in kept]
    assert 0 < made < 500 * EVENTS
    assert both - made < 500 * EVENTS


@pytest.mark.parametrize("reason", ["requested", "scheduled"])
def test_rotation_of_an_unused_network_is_logged_with_its_reason(reason: str) -> None:
    swarm = Swarm()
    local.set_version(swarm.state, V0_6)
    local.put(swarm.state, local.network("idle", "10.0.9.0/24", 9))
    local.commit(swarm.state, lambda t: create_scope(t, "net-idle", local.NOW, 60))
    before = swarm.state.index
    if reason == "requested":
        swarm.ask("net-idle")
    swarm.settle(after_s=61)
    assert f"switch net-idle:2  ({reason})" in key_events(swarm.state, before)


@pytest.mark.parametrize(("version", "reason"), [(V0_7, "node down"), (V0_6, "scheduled")])
def test_rotation_after_the_last_holder_went_down_is_logged_alike_by_all_managers(version, reason) -> None:
    swarm = Swarm()
    local.set_version(swarm.state, version)
    local.put(swarm.state, local.network("idle", "10.0.9.0/24", 9))
    local.commit(swarm.state, lambda t: create_scope(t, "net-idle", local.NOW, 3600))
    local.edit(swarm.state, types.KeyScope, "net-idle", lambda scope: scope.deferred_for.append(99))
    before = swarm.state.index
    swarm.settle()
    swarm.settle(after_s=61)
    assert f"switch net-idle:2  ({reason})" in key_events(swarm.state, before)
