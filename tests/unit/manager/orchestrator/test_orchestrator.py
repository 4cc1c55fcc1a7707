"""Tests of the orchestrator and the reaper."""

from collections import Counter

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import TASK_HISTORY
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import duration, seconds, stamp
from swarmnet.manager.loops.loop import AGAIN, BATCH
from swarmnet.manager.orchestrator import allocator, orchestrator, reaper, scheduler
from swarmnet.manager.orchestrator.orchestrator import _MAX_CHANGED

ALL = (
    trusting_orchestrator().plan,
    allocator.Allocator().plan,
    scheduler.Scheduler().plan,
    reaper.Reaper().plan,
)


def swarm(*objects: object, workers: int = 3) -> State:
    """Return a settled swarm with the given objects."""
    state = new_state()
    nodes = [local.node(f"w{n}", n) for n in range(1, workers + 1)]
    local.fill(state, *nodes, local.network("net"), *objects)
    local.settle(state, *ALL)
    return state


def by_slot(state: State) -> dict[int, types.Task]:
    """Return the task that should run in each slot."""
    return {t.slot: t for t in local.tasks(state) if t.desired_state == types.TASK_STATE_RUNNING}


def scale(state: State, replicas: int) -> None:
    local.edit(state, types.Service, "svc-web", lambda s: setattr(s.spec, "replicas", replicas))
    local.settle(state, *ALL)


def restart_policy(condition: types.RestartCondition.ValueType, attempts: int = 0) -> types.RestartPolicy:
    return types.RestartPolicy(condition=condition, delay=duration(2), max_attempts=attempts)


def test_three_replicas_fill_three_slots_on_three_nodes() -> None:
    state = swarm(local.service("web", 3, ["net-net"]))
    assert sorted(by_slot(state)) == [1, 2, 3]
    assert {t.node_id for t in local.tasks(state)} == {"node-w1", "node-w2", "node-w3"}
    assert all(t.state == types.TASK_STATE_ASSIGNED for t in local.tasks(state))


def test_service_is_assigned_in_three_raft_commands() -> None:
    state = swarm(workers=3)
    before = state.index
    local.put(state, local.service("web", 3, ["net-net"]))
    local.settle(state, *ALL)
    assert state.index - before == 1 + 3


def test_scale_down_removes_highest_slots_after_they_stop() -> None:
    state = swarm(local.service("web", 3))
    scale(state, 1)
    leaving = [t for t in local.tasks(state) if t.desired_state == types.TASK_STATE_REMOVE]
    assert sorted(t.slot for t in leaving) == [2, 3]
    for task in leaving:
        local.report(state, task.meta.id, types.TASK_STATE_SHUTDOWN)
    local.settle(state, *ALL)
    assert [t.slot for t in local.tasks(state, ended=True)] == [1]


def test_removing_a_service_removes_its_tasks() -> None:
    state = swarm(local.service("web", 2))
    local.remove(state, types.Service, "svc-web")
    local.settle(state, *ALL)
    for task in local.tasks(state):
        assert task.desired_state == types.TASK_STATE_REMOVE
        local.report(state, task.meta.id, types.TASK_STATE_SHUTDOWN)
    local.settle(state, *ALL)
    assert local.tasks(state, ended=True) == []


def test_large_service_is_created_in_batches() -> None:
    state = new_state()
    local.fill(state, local.service("web", 2 * BATCH + 50))
    local.commit(state, lambda t: trusting_orchestrator().plan(t, local.NOW))
    assert len(local.tasks(state)) == _MAX_CHANGED
    local.settle(state, trusting_orchestrator().plan)
    assert len(local.tasks(state)) == 2 * BATCH + 50


@pytest.mark.parametrize(
    ("condition", "ended_as", "restarts"),
    [
        (types.RESTART_CONDITION_ANY, types.TASK_STATE_COMPLETE, True),
        (types.RESTART_CONDITION_ANY, types.TASK_STATE_FAILED, True),
        (types.RESTART_CONDITION_ON_FAILURE, types.TASK_STATE_COMPLETE, False),
        (types.RESTART_CONDITION_ON_FAILURE, types.TASK_STATE_REJECTED, True),
        (types.RESTART_CONDITION_NONE, types.TASK_STATE_FAILED, False),
        (types.RESTART_CONDITION_NONE, types.TASK_STATE_ORPHANED, True),
    ],
)
def test_restart_condition_decides_on_replacement(
    condition: types.RestartCondition.ValueType, ended_as: types.TaskState.ValueType, restarts: bool
) -> None:
    state = swarm(local.service("web", restart=restart_policy(condition)))
    local.report(state, by_slot(state)[1].meta.id, ended_as)
    local.settle(state, *ALL)
    assert (1 in by_slot(state)) is restarts


def test_a_restart_waits_for_its_delay() -> None:
    state = swarm(local.service("web", restart=restart_policy(types.RESTART_CONDITION_ANY)))
    local.report(state, by_slot(state)[1].meta.id, types.TASK_STATE_FAILED)
    due = local.settle(state, *ALL)
    successor = by_slot(state)[1]
    assert due == seconds(successor.not_before) == local.NOW + 2
    assert (successor.state, successor.node_id) == (types.TASK_STATE_PENDING, "")
    local.settle(state, *ALL, now=due)
    assert by_slot(state)[1].state == types.TASK_STATE_ASSIGNED


def test_attempts_are_limited() -> None:
    state = swarm(local.service("web", restart=restart_policy(types.RESTART_CONDITION_ANY, attempts=2)))
    now = local.NOW
    for _ in range(3):
        local.report(state, by_slot(state)[1].meta.id, types.TASK_STATE_FAILED)
        now += 2
        local.settle(state, *ALL, now=now)
        now += 2
        local.settle(state, *ALL, now=now)
    assert by_slot(state) == {}
    assert len(local.tasks(state, ended=True)) == 3


@pytest.mark.parametrize("as_in_0_8", [False, True])
@pytest.mark.parametrize(("window_s", "runs"), [(0, 21), (3600, 21), (60, 30)])
def test_attempts_outlive_the_history(window_s, runs, as_in_0_8):
    policy = restart_policy(types.RESTART_CONDITION_ANY, attempts=20)
    policy.window.FromSeconds(window_s)
    state, now, made = swarm(local.service("web", restart=policy)), local.NOW, 0
    while made < 30 and (task := by_slot(state).get(1)):
        made += 1
        is_old = as_in_0_8 and made <= 15  # that release stores no count, and keeps all tasks
        ended = types.Task(state=types.TASK_STATE_FAILED, state_at=stamp(now))
        local.edit(state, types.Task, task.meta.id, lambda old, new=ended: old.MergeFrom(new))
        for _ in range(2):
            now += 2
            local.settle(state, *(ALL[:-1] if is_old else ALL), now=now)
        for each in state.all(types.Task) if is_old else ():
            local.edit(state, types.Task, each.meta.id, lambda old: old.ClearField("earlier_attempts"))
        if as_in_0_8 and made == 15:
            local.settle(state, *ALL, now=now)
    assert (made, len(state.all(types.Task))) == (runs, TASK_HISTORY + 1)


def test_slot_history_keeps_only_the_newest_tasks() -> None:
    state = swarm(local.service("web"))
    made = []
    now = local.NOW
    for _ in range(TASK_HISTORY + 3):
        made.append(by_slot(state)[1].meta.id)
        local.report(state, made[-1], types.TASK_STATE_FAILED)
        now += 5
        local.settle(state, *ALL, now=now)
        now += 5
        local.settle(state, *ALL, now=now)
    ended = [t.meta.id for t in local.tasks(state, ended=True) if t.state == types.TASK_STATE_FAILED]
    assert ended == made[-TASK_HISTORY:]


def test_large_specs_fit_in_raft_commands() -> None:
    large = ["X=" + "x" * 60_000]
    state = swarm(local.service("web", 30, ["net-net"], env=large))
    assert len({t.slot for t in by_slot(state).values() if t.state == types.TASK_STATE_ASSIGNED}) == 30
    local.remove(state, types.Service, "svc-web")
    local.settle(state, *ALL)
    for task in local.tasks(state):
        local.report(state, task.meta.id, types.TASK_STATE_SHUTDOWN)
    local.settle(state, *ALL)
    assert local.tasks(state, ended=True) == []


def node_state(state: State, node_id: str, to: types.NodeState.ValueType) -> None:
    local.edit(state, types.Node, node_id, lambda n: setattr(n, "state", to))
    local.settle(state, *ALL)


def test_down_node_has_tasks_replaced_and_networks_rekeyed() -> None:
    state = swarm(local.service("web", 3, ["net-net"]), local.network("other", "10.0.2.0/24", 2))
    node_state(state, "node-w2", types.NODE_STATE_DOWN)
    orphans = [t for t in local.tasks(state, ended=True) if t.state == types.TASK_STATE_ORPHANED]
    assert [(t.node_id, t.message) for t in orphans] == [("node-w2", "node w2 is down")]
    assert Counter(t.node_id for t in local.tasks(state)) == {"node-w1": 2, "node-w3": 1}
    requested = {s.meta.id: s.deferred_for for s in state.all(types.KeyScope) if s.again or s.deferred_for}
    assert requested == {"net-net": [2]}


def test_slot_with_duplicate_tasks_keeps_the_running_one() -> None:
    state = swarm(local.service("web"))
    (task,) = local.tasks(state)
    for name, reached in (("a-twin", types.TASK_STATE_FAILED), ("b-twin", types.TASK_STATE_RUNNING)):
        twin = types.Task()
        twin.CopyFrom(task)
        twin.meta.CopyFrom(types.Meta(id=name))
        twin.state = reached
        local.put(state, twin)
    local.report(state, task.meta.id, types.TASK_STATE_FAILED)
    local.settle(state, *ALL)
    assert [t.meta.id for t in local.tasks(state)] == ["b-twin"]
    wanted = [t for t in local.tasks(state, ended=True) if t.desired_state == types.TASK_STATE_RUNNING]
    assert [t.meta.id for t in wanted] == ["b-twin"]


def test_pending_tasks_of_removed_service_are_deleted_immediately() -> None:
    state = swarm(local.service("web", 2), workers=0)
    assert len(local.tasks(state)) == 2
    local.remove(state, types.Service, "svc-web")
    local.settle(state, *ALL)
    assert local.tasks(state, ended=True) == []


def test_a_node_of_unknown_state_keeps_its_tasks() -> None:
    state = swarm(local.service("web", 3))
    node_state(state, "node-w2", types.NODE_STATE_UNKNOWN)
    assert len({t.node_id for t in local.tasks(state)}) == 3


def test_tasks_of_removed_node_are_replaced() -> None:
    state = swarm(local.service("web", 2))
    local.remove(state, types.Node, "node-w1")
    local.settle(state, *ALL)
    assert sorted(by_slot(state)) == [1, 2]
    assert "node-w1" not in {t.node_id for t in local.tasks(state)}


def test_tasks_of_drained_node_are_stopped_and_replaced() -> None:
    state = swarm(local.service("web", 3))
    local.edit(state, types.Node, "node-w1", lambda n: setattr(n, "availability", types.AVAILABILITY_DRAIN))
    local.settle(state, *ALL)
    stopping = [t for t in local.tasks(state) if t.desired_state == types.TASK_STATE_SHUTDOWN]
    assert [t.node_id for t in stopping] == ["node-w1"]
    assert "node-w1" not in {t.node_id for t in by_slot(state).values()}
    assert len(by_slot(state)) == 3


def test_force_drain_orphans_the_nodes_tasks() -> None:
    state = swarm(local.service("web", 3, ["net-net"]))
    (lost,) = [t.meta.id for t in local.tasks(state) if t.node_id == "node-w1"]

    def force(node: types.Node) -> None:
        node.availability, node.drained_by_force = types.AVAILABILITY_DRAIN, True

    local.edit(state, types.Node, "node-w1", force)
    local.settle(state, *ALL)
    task = state.get(types.Task, lost)
    assert task is not None
    assert (task.state, task.message) == (types.TASK_STATE_ORPHANED, "node w1 was drained by force")
    assert "node-w1" not in {t.node_id for t in by_slot(state).values()}
    assert len(by_slot(state)) == 3
    scope = state.get(types.KeyScope, "net-net")
    assert scope is not None
    assert not scope.again  # the force-drain request triggers the rotation itself


def global_service(*constraints: str) -> types.Service:
    return local.service("web", mode=types.SERVICE_MODE_GLOBAL, constraints=constraints)


def test_global_service_has_a_task_on_every_eligible_node() -> None:
    state = swarm(global_service("node.hostname!=w3"))
    assert sorted(t.node_id for t in local.tasks(state)) == ["node-w1", "node-w2"]
    local.put(state, local.node("w4", 4))
    local.settle(state, *ALL)
    assert sorted(t.node_id for t in local.tasks(state)) == ["node-w1", "node-w2", "node-w4"]


def test_global_service_keeps_one_task_through_its_nodes_outage() -> None:
    state = swarm(global_service())
    node_state(state, "node-w1", types.NODE_STATE_DOWN)
    assert sorted(t.node_id for t in local.tasks(state) if not t.unreachable) == ["node-w2", "node-w3"]
    node_state(state, "node-w1", types.NODE_STATE_READY)
    assert sorted(t.node_id for t in local.tasks(state)) == ["node-w1", "node-w2", "node-w3"]


@pytest.mark.parametrize("availability", [types.AVAILABILITY_DRAIN, types.AVAILABILITY_PAUSE])
def test_routing_mesh_stays_on_drained_and_paused_nodes(availability: int) -> None:
    state = swarm(local.service("ingress", mode=types.SERVICE_MODE_GLOBAL, mesh=True))
    local.edit(state, types.Node, "node-w1", lambda node: setattr(node, "availability", availability))
    local.settle(state, *ALL)
    assert {t.desired_state for t in local.tasks(state)} == {types.TASK_STATE_RUNNING}
    (answering,) = [t for t in local.tasks(state) if t.node_id == "node-w1"]
    local.report(state, answering.meta.id, types.TASK_STATE_FAILED)
    local.settle(state, *ALL)
    local.settle(state, *ALL, now=local.NOW + 60)
    (successor,) = [t for t in local.tasks(state) if t.node_id == "node-w1"]
    assert successor.state == types.TASK_STATE_ASSIGNED


def test_worker_being_promoted_loses_its_tasks() -> None:
    everywhere = local.service("agent", mode=types.SERVICE_MODE_GLOBAL)
    state = swarm(local.service("web", 3), everywhere)
    local.edit(state, types.Node, "node-w1", lambda n: setattr(n, "desired_role", types.ROLE_MANAGER))
    local.settle(state, *ALL)
    for task in local.tasks(state):
        wanted = task.desired_state == types.TASK_STATE_RUNNING
        assert wanted is (task.node_id != "node-w1"), task
    assert sorted(by_slot(state)) == [0, 1, 2, 3]


def test_promoted_manager_has_no_tasks() -> None:
    state = swarm(local.service("web", 3))
    local.edit(state, types.Node, "node-w1", lambda n: setattr(n, "role", types.ROLE_MANAGER))
    local.settle(state, *ALL)
    assert {task.node_id for task in local.tasks(state)} == {"node-w2", "node-w3"}
    assert sorted(by_slot(state)) == [1, 2, 3]


class PassRecorder:
    """A recorder of the service ids that orchestrator passes examine."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.seen: list[str] = []
        reconcile = orchestrator._Pass.reconcile

        def record(work, service_id, roster):
            self.seen.append(service_id)
            return reconcile(work, service_id, roster)

        monkeypatch.setattr(orchestrator._Pass, "reconcile", record)

    def take(self) -> set[str]:
        seen, self.seen = set(self.seen), []
        return seen


def test_pass_examines_only_affected_services(monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = PassRecorder(monkeypatch)
    plans = (trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
    state = new_state()
    pinned = local.service("pinned", constraints=["node.labels.zone==a"])
    everywhere = local.service("everywhere", 0, mode=types.SERVICE_MODE_GLOBAL)
    others = [local.service(f"s{number}") for number in range(20)]
    local.fill(state, *(local.node(f"w{n}", n) for n in range(1, 11)), pinned, everywhere, *others)
    local.settle(state, *plans)
    recorder.take()
    local.put(state, local.network("unrelated"))
    local.settle(state, *plans)
    assert recorder.take() == set()
    (task,) = state.get_index(Placement).tasks_of("svc-s7").values()
    local.report(state, task.meta.id, types.TASK_STATE_RUNNING)
    local.settle(state, *plans)
    assert recorder.take() == {"svc-s7"}
    local.edit(state, types.Node, task.node_id, lambda node: setattr(node, "message", "irrelevant"))
    local.settle(state, *plans)
    assert recorder.take() == set()
    here = {each.service_id for each in state.get_index(Placement).tasks_on(task.node_id).values()}
    local.edit(
        state, types.Node, task.node_id, lambda node: setattr(node, "availability", types.AVAILABILITY_DRAIN)
    )
    local.commit(state, lambda t: plans[0](t, local.NOW))
    assert recorder.take() == here | {"svc-everywhere"}


def test_many_changes_are_processed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orchestrator, "_MAX_EXAMINED", 10)
    recorder, plan = PassRecorder(monkeypatch), trusting_orchestrator().plan
    state = new_state()
    local.fill(state, *(local.service(f"s{number}", 0) for number in range(35)))
    passes = []
    while plan(Transaction(state), local.NOW) == AGAIN:
        passes.append(len(recorder.take()))
    assert (passes, len(recorder.take())) == ([10, 10, 10], 5)


def test_removed_global_service_is_forgotten() -> None:
    state, loop = new_state(), trusting_orchestrator()
    local.fill(state, local.service("web", mode=types.SERVICE_MODE_GLOBAL))
    local.settle(state, loop.plan)
    local.remove(state, types.Service, "svc-web")
    local.settle(state, loop.plan)
    assert "svc-web" not in repr(vars(loop))
