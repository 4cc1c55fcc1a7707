"""The key manager: which nodes it waits for, which secrets it keeps, and which keys it replaces."""

from typing import Any

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import MAX_COMMAND_BYTES, WORKER_ROTATION_BURST, WORKER_ROTATION_INTERVAL_S
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Applied, Rejected, Transaction
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.manager.control.keys import missed_key_hint
from swarmnet.manager.loops.loop import AGAIN
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import (
    KeyManager,
    create_scope,
    rekey_for_worker,
    rekey_without,
    request_rotation,
)

NET = "net-net"


class Swarm:
    """Two workers; the first runs a task on the network."""

    def __init__(self) -> None:
        self.state = new_state()
        self.acks = Acknowledgements(self.state)
        self.keys = KeyManager(self.acks)
        self.now = local.NOW
        local.fill(
            self.state,
            local.node("w1", 1),
            local.node("w2", 2),
            local.network("net"),
            task("task", "node-w1"),
        )
        for worker in ("node-w1", "node-w2"):
            self.acknowledge(worker)

    def settle(self, after_s: float = 0) -> float | None:
        self.now += after_s
        return local.settle(self.state, self.keys.plan, now=self.now)

    def acknowledge(self, worker: str) -> None:
        reports = []
        for scope in self.state.all(types.KeyScope):
            if worker in entitled(self.state, scope.meta.id):
                current = rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)
                installed = [each.number for each in scope.epochs]
                reports.append(
                    dispatcher.ScopeReport(scope=scope.meta.id, installed=installed, sending=current)
                )
        self.acks.put(worker, dispatcher.KeyReport(scopes=reports))

    def scope(self, id_: str) -> types.KeyScope:
        scope = self.state.get(types.KeyScope, id_)
        assert scope is not None
        return scope

    def secrets(self, id_: str) -> dict[int, bytes]:
        secrets = self.state.get(store.ScopeSecrets, id_)
        assert secrets is not None
        return dict(secrets.secrets)

    def ask(self, *scopes: str) -> None:
        local.commit(self.state, lambda t: request_rotation(t, scopes, "requested"))


def task(name: str, node_id: str, state: types.TaskState.ValueType = types.TASK_STATE_RUNNING) -> types.Task:
    return types.Task(
        meta=types.Meta(id=name),
        node_id=node_id,
        state=state,
        desired_state=types.TASK_STATE_RUNNING,
        spec=types.ServiceSpec(networks=[NET]),
    )


def test_only_nodes_with_a_task_that_has_not_ended_hold_a_networks_keys() -> None:
    state = Swarm().state
    assert entitled(state, NET) == {"node-w1"}
    assert entitled(state, GOSSIP_SCOPE) == {"node-w1", "node-w2"}
    local.put(state, task("pending", "node-w2", types.TASK_STATE_PENDING))
    assert entitled(state, NET) == {"node-w1"}
    local.put(state, task("more", "node-w2", types.TASK_STATE_ASSIGNED))
    assert entitled(state, NET) == {"node-w1", "node-w2"}
    local.report(state, "task", types.TASK_STATE_FAILED)
    assert entitled(state, NET) == {"node-w2"}
    local.edit(state, types.Node, "node-w2", lambda n: setattr(n, "fenced", True))
    assert entitled(state, NET) == frozenset()


def test_a_rotation_waits_for_the_holders_only_and_erases_the_old_secret() -> None:
    swarm = Swarm()
    first = swarm.secrets(NET)
    swarm.ask(NET)
    swarm.settle()
    assert swarm.acks.waiting_for(NET) == ("node-w1",)
    assert swarm.secrets(NET).keys() == {1, 2}
    for _ in range(2):
        swarm.acknowledge("node-w1")
        swarm.settle()
    assert swarm.scope(NET).phase == rotation.RETIRE
    assert swarm.secrets(NET)[1] == first[1]
    swarm.settle(after_s=10)
    assert swarm.scope(NET).phase == rotation.STABLE
    assert swarm.secrets(NET).keys() == {2}
    assert swarm.secrets(NET)[2] != first[1]
    assert len(swarm.secrets(NET)[2]) == 32
    assert swarm.scope(GOSSIP_SCOPE).epochs[0].number == 1


def test_request_during_a_rotation_keeps_the_current_reason() -> None:
    swarm = Swarm()
    swarm.ask(NET)
    swarm.settle()
    local.commit(swarm.state, lambda t: request_rotation(t, [NET, "unknown"], "node removed"))
    assert (swarm.scope(NET).reason, swarm.scope(NET).again) == ("requested", True)


def test_the_due_time_starts_a_rotation_and_is_what_the_loop_waits_for() -> None:
    swarm = Swarm()
    assert swarm.settle() == local.NOW + local.PERIOD_S
    swarm.settle(after_s=local.PERIOD_S)
    assert {s.phase for s in swarm.state.all(types.KeyScope)} == {rotation.PREPARE}
    assert swarm.scope(NET).reason == "scheduled"


def test_step_is_not_reevaluated_for_every_ack(monkeypatch: pytest.MonkeyPatch) -> None:
    state = new_state()
    nodes = [f"node-w{n}" for n in range(101, 201)]
    local.fill(state, *(local.node(node_id.removeprefix("node-"), n) for n, node_id in enumerate(nodes, 1)))
    acks = Acknowledgements(state)
    keys, looked_at = KeyManager(acks), 0

    def advance(*arguments: Any, **named: Any) -> rotation.Step:
        nonlocal looked_at
        looked_at += 1
        return _advance(*arguments, **named)

    _advance = rotation.advance
    monkeypatch.setattr(rotation, "advance", advance)
    acks.on_change = lambda: local.settle(state, keys.plan)
    local.commit(state, lambda t: request_rotation(t, [GOSSIP_SCOPE], "requested"))
    local.settle(state, keys.plan)
    looked_at = 0
    prepared = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=[1, 2], sending=1)
    for node_id in nodes:
        assert acks.waiting_for(GOSSIP_SCOPE)[0] == node_id
        acks.put(node_id, dispatcher.KeyReport(scopes=[prepared]))
    scope = state.get(types.KeyScope, GOSSIP_SCOPE)
    assert scope is not None
    assert (scope.phase, looked_at) == (rotation.SWITCH, 3)  # the last one was waited for


def test_a_node_that_is_down_is_not_waited_for() -> None:
    swarm = Swarm()
    local.edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
    swarm.ask(NET)
    swarm.settle()
    assert (swarm.scope(NET).phase, list(swarm.secrets(NET))) == (rotation.STABLE, [2])


def test_silent_node_is_only_reported_until_it_catches_up() -> None:
    swarm = Swarm()
    before = list(swarm.state.all(types.Node)), swarm.scope(GOSSIP_SCOPE)
    swarm.ask(NET)
    assert swarm.settle() == local.NOW + 240
    assert swarm.settle(after_s=240) == local.NOW + 300
    for after_s in (60, 10):
        swarm.settle(after_s)
    assert (list(swarm.state.all(types.Node)), swarm.scope(GOSSIP_SCOPE)) == before
    assert list(swarm.secrets(NET)) == [2]
    hint = missed_key_hint(swarm.state, task("task", "node-w1"))
    assert "network net was rotated without this task's node: no acknowledgement within 300 s" in hint
    swarm.acknowledge("node-w1")
    swarm.settle()
    assert not missed_key_hint(swarm.state, task("task", "node-w1"))


def test_long_errors_on_many_networks_do_not_prevent_a_removal() -> None:
    state = new_state()
    networks = [local.network(f"n{n}", "10.0.0.0/24", n) for n in range(1, 450)]
    ids, everywhere = [each.meta.id for each in networks], task("task", "node-w1")
    everywhere.spec.networks[:] = ids
    local.fill(state, local.node("w1", 1), *networks, everywhere)
    acks = Acknowledgements(state)
    reports = [dispatcher.ScopeReport(scope=id_, error="\U00010000" * 300, absent=True) for id_ in ids]
    acks.put("node-w1", dispatcher.KeyReport(scopes=reports))
    local.commit(state, lambda t: request_rotation(t, ids, "requested"))
    local.settle(state, KeyManager(acks).plan, now=local.NOW)
    assert sum(each.ByteSize() for each in state.all(types.KeyScope)) > MAX_COMMAND_BYTES
    assert len(local.commit(state, lambda t: rekey_without(t, "node-w1", "node removed"))) == 450


def test_a_shorter_deadline_counts_from_then_on() -> None:
    swarm = Swarm()
    swarm.ask(NET)
    for after_s in (0, 240, 10):
        swarm.settle(after_s)
    local.edit(
        swarm.state, types.Cluster, "cluster", lambda each: each.rotation_deadline.CopyFrom(duration(10))
    )

    def skipped(after_s: float) -> bool:
        swarm.settle(after_s)
        return bool(rotation.skipped(swarm.scope(NET).epochs))

    assert [skipped(after_s) for after_s in (0, 9, 1)] == [False, False, True]


def test_any_number_of_scopes_can_fall_due_together() -> None:
    state = new_state()
    local.fill(state, *(local.network(f"n{n}", "10.0.0.0/24", n) for n in range(1, 600)))
    local.settle(state, KeyManager(Acknowledgements(state)).plan, now=local.NOW + local.PERIOD_S)
    assert {scope.epochs[0].number for scope in state.all(types.KeyScope)} == {2}


def test_pass_examines_a_bounded_number_of_scopes(monkeypatch: pytest.MonkeyPatch) -> None:
    state = new_state()
    local.fill(state, *(local.network(f"n{n}", "10.0.0.0/24", n) for n in range(1, 600)))
    keys, looked_at = KeyManager(Acknowledgements(state)), [0]

    def advance(*arguments: Any, **named: Any) -> rotation.Step:
        looked_at[-1] += 1
        return _advance(*arguments, **named)

    _advance = rotation.advance
    monkeypatch.setattr(rotation, "advance", advance)
    while keys.plan(Transaction(state), local.NOW) == AGAIN:
        looked_at.append(0)
    assert (sum(looked_at), max(looked_at) <= 200) == (600, True)


def test_uncommitted_step_is_planned_again() -> None:
    swarm = Swarm()
    swarm.ask(NET)
    assert swarm.keys.plan(Transaction(swarm.state), swarm.now) == swarm.now
    swarm.settle()
    assert swarm.scope(NET).phase == rotation.PREPARE


def test_removing_a_node_rekeys_only_its_scopes() -> None:
    swarm = Swarm()
    asked = local.commit(swarm.state, lambda t: rekey_without(t, "node-w2", "node removed"))
    assert asked == (GOSSIP_SCOPE,)
    asked = local.commit(swarm.state, lambda t: rekey_without(t, "node-w1", "node removed"))
    assert asked == (GOSSIP_SCOPE, NET)


def test_changes_on_other_nodes_do_not_conflict_with_a_removal() -> None:
    swarm = Swarm()
    removing, placing = Transaction(swarm.state), Transaction(swarm.state)
    rekey_without(removing, "node-w1", "node removed")
    placing.put(task("elsewhere", "node-w2"))
    local.report(swarm.state, "task", types.TASK_STATE_FAILED)
    for transaction, outcome in (placing, Applied), (removing, Applied):
        command = transaction.command(stamp(local.NOW))
        assert command is not None
        assert isinstance(swarm.state.apply(swarm.state.index + 1, command.SerializeToString()), outcome)


def test_task_placed_during_a_removal_makes_it_retry_with_that_key() -> None:
    swarm = Swarm()
    removing = Transaction(swarm.state)
    assert rekey_without(removing, "node-w2", "node removed") == (GOSSIP_SCOPE,)
    local.put(swarm.state, task("late", "node-w2"))
    command = removing.command(stamp(local.NOW))
    assert command is not None
    assert isinstance(swarm.state.apply(swarm.state.index + 1, command.SerializeToString()), Rejected)
    asked = local.commit(swarm.state, lambda t: rekey_without(t, "node-w2", "node removed"))
    assert asked == (GOSSIP_SCOPE, NET)


def test_any_number_of_silent_nodes_is_skipped_together() -> None:
    state = new_state()
    local.fill(state, local.network("net"))
    for n in range(1, 151):
        local.put(state, local.node(f"w{n}", n), task(f"task-{n}", f"node-w{n}"))
    keys = KeyManager(Acknowledgements(state))
    local.commit(state, lambda t: request_rotation(t, [NET], "requested"))
    for after_s in (0, 240, 300, 310):
        local.settle(state, keys.plan, now=local.NOW + after_s)
    scope = state.get(types.KeyScope, NET)
    assert scope is not None
    assert (scope.phase, len(scope.epochs)) == (rotation.STABLE, 1)


def test_a_node_that_has_very_many_keys_can_be_removed() -> None:
    state = new_state()
    networks = [local.network(f"n{n}", "10.0.0.0/24", n) for n in range(1, 601)]
    for first in range(0, 600, 200):
        local.put(state, *networks[first : first + 200])
    everywhere = task("task", "node-w1")
    everywhere.spec.networks[:] = [each.meta.id for each in networks]
    local.fill(state, local.node("w1", 1), everywhere)
    asked = local.commit(state, lambda t: rekey_without(t, "node-w1", "node removed"))
    local.settle(state, KeyManager(Acknowledgements(state)).plan)
    assert (asked, {len(each.epochs) for each in state.all(types.KeyScope)}) == ((), {2})


def test_removing_a_manager_rekeys_every_scope_in_batches() -> None:
    """The manager knew all keys, and all scopes together would not fit into one command."""
    state = new_state()
    manager = local.node("m1", 1, role=types.ROLE_MANAGER)
    local.fill(state, manager, *(local.network(f"n{n}", "10.0.0.0/24", n) for n in range(1, 600)))
    asked = local.commit(state, lambda t: rekey_without(t, "node-m1", "node removed"))
    local.commit(state, lambda t: request_rotation(t, [GOSSIP_SCOPE], "requested"))
    keys = KeyManager(Acknowledgements(state))
    local.commit(state, lambda t: keys.plan(t, local.NOW))
    begun = [scope for scope in state.all(types.KeyScope) if scope.again or len(scope.epochs) > 1]
    assert (asked, 0 < len(begun) < 60) == ((), True)
    local.settle(state, keys.plan, now=local.NOW)
    assert {scope.epochs[-1].number for scope in state.all(types.KeyScope)} == {2}
    cluster = state.cluster()
    assert cluster is not None
    assert not cluster.HasField("rekeying")


def test_new_leader_commits_the_reason_before_it_rotates_an_unused_network() -> None:
    """That rotation is one change, so its events take their reason from the state before it."""
    state = new_state()
    local.fill(state, local.node("m1", 1, role=types.ROLE_MANAGER), local.network("net"))
    local.commit(state, lambda t: rekey_without(t, "node-m1", "node demoted"))
    keys = KeyManager(Acknowledgements(state))
    local.commit(state, lambda t: keys.plan(t, local.NOW))
    scope = state.get(types.KeyScope, NET)
    assert (scope.epochs[0].number, scope.again_reason) == (1, "node demoted")
    local.settle(state, keys.plan, now=local.NOW)
    assert state.get(types.KeyScope, NET).epochs[0].number == 2


def test_a_manager_drained_by_force_keeps_only_gossip() -> None:
    state = new_state()
    local.fill(state, local.node("m1", 1, role=types.ROLE_MANAGER), local.network("net"))
    keys = KeyManager(Acknowledgements(state))
    local.commit(state, lambda t: rekey_without(t, "node-m1", "node drained by force", stays=True))
    local.settle(state, keys.plan, now=local.NOW)
    assert {scope.meta.id: scope.epochs[0].number for scope in state.all(types.KeyScope)} == {
        GOSSIP_SCOPE: 1,
        NET: 2,
    }
    local.commit(state, lambda t: rekey_without(t, "node-m1", "node drained by force", stays=True))
    local.commit(state, lambda t: rekey_without(t, "node-m1", "node removed"))
    local.commit(state, lambda t: rekey_without(t, "node-m1", "node drained by force", stays=True))
    local.settle(state, keys.plan, now=local.NOW)
    assert {scope.epochs[0].number for scope in state.all(types.KeyScope)} == {2, 3}


def test_new_leader_continues_a_rotation() -> None:
    swarm = Swarm()
    swarm.ask(NET)
    swarm.settle()
    swarm.acknowledge("node-w1")
    swarm.settle()
    restored = new_state()
    restored.restore(swarm.state.freeze()())
    swarm.state, swarm.acks = restored, Acknowledgements(restored)
    swarm.keys = KeyManager(swarm.acks)
    swarm.settle()
    assert swarm.scope(NET).phase == rotation.SWITCH
    assert swarm.acks.waiting_for(NET) == ("node-w1",)
    swarm.acknowledge("node-w1")
    swarm.settle()
    swarm.settle(after_s=10)
    assert (swarm.scope(NET).phase, list(swarm.secrets(NET))) == (rotation.STABLE, [2])


def test_state_without_a_cluster_has_nothing_to_rotate() -> None:
    assert local.settle(new_state(), KeyManager(Acknowledgements(new_state())).plan) is None


def is_down(node: types.Node) -> None:
    node.state = types.NODE_STATE_DOWN


def test_unchanged_scope_is_not_examined_again(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm()
    swarm.ask(NET)
    swarm.settle()
    looked_at: list[str] = []

    def advance(scope: types.KeyScope, *rest: Any, **named: Any) -> rotation.Step:
        looked_at.append(scope.meta.id)
        return _advance(scope, *rest, **named)

    _advance = rotation.advance
    monkeypatch.setattr(rotation, "advance", advance)
    due = swarm.settle(after_s=1)
    assert (due, looked_at) == (local.NOW + 240, [])
    swarm.acks.forget("node-w2")  # a holder of gossip, which is not rotating
    swarm.settle()
    assert looked_at == []
    exhausted = dispatcher.ScopeReport(scope=GOSSIP_SCOPE, installed=[1, 2], sending=1, exhausted=True)
    swarm.acks.put("node-w2", dispatcher.KeyReport(scopes=[exhausted]))
    swarm.settle()
    assert looked_at == [GOSSIP_SCOPE]
    swarm.settle(after_s=-2)  # the clock was set back
    assert sorted(set(looked_at)) == sorted((GOSSIP_SCOPE, NET))
    looked_at.clear()
    local.edit(swarm.state, types.Node, "node-w1", is_down)
    swarm.settle()
    assert sorted(set(looked_at)) == sorted((GOSSIP_SCOPE, NET))


def test_removed_network_leaves_the_queue() -> None:
    swarm = Swarm()
    local.put(swarm.state, local.network("short", "10.0.9.0/24", 9))
    local.commit(swarm.state, lambda t: create_scope(t, scope_id="net-short", now=swarm.now, period_s=43200))
    swarm.settle()
    assert "net-short" in swarm.keys._queue._due
    for kind in (types.Network, types.KeyScope, store.ScopeSecrets):
        local.remove(swarm.state, kind, "net-short")
    swarm.settle()
    assert "net-short" not in swarm.keys._queue._due


def test_a_worker_cannot_force_rotations_but_its_removal_does() -> None:
    swarm = Swarm()

    def rotates() -> bool:
        swarm.settle()
        started = swarm.scope(NET).phase == rotation.PREPARE
        for after_s in (0, 0, 1):
            for worker in ("node-w1", "node-w2"):
                swarm.acknowledge(worker)
            swarm.settle(after_s)
        return started

    local.edit(
        swarm.state, types.Cluster, swarm.state.cluster().meta.id, lambda c: c.retire_grace.FromSeconds(1)
    )
    started = []
    for _ in range(WORKER_ROTATION_BURST + 2):
        local.commit(swarm.state, lambda t: rekey_for_worker(t, "node-w1", "put back", swarm.now))
        started.append(rotates())
    assert started == [True] * WORKER_ROTATION_BURST + [False] * 2
    assert swarm.settle() == local.NOW + WORKER_ROTATION_INTERVAL_S
    local.commit(swarm.state, lambda t: rekey_without(t, "node-w1", "node removed"))
    assert rotates()


def test_failed_commit_does_not_restart_the_final_wait() -> None:
    swarm = Swarm()
    swarm.ask(NET)
    swarm.settle()
    swarm.settle(after_s=240)
    swarm.keys.plan(Transaction(swarm.state), swarm.now + 60)
    swarm.settle(after_s=60)
    assert swarm.scope(NET).phase == rotation.RETIRE
