"""Tests of rolling updates, with simulated workers."""

from collections import Counter
from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.willing_workers import BAD, HOPELESS, LOOPS, finish, policy, rest, running, update, web, work

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.node_status import set_node_message
from swarmnet.core.orchestrator.restarts import may_restart
from swarmnet.core.orchestrator.slots import updates
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.manager.control.services import _apply_spec, _scale

NOW = local.NOW
OLD, NEW = ["X=old"], ["X=new"]


def swarm(replicas: int = 3, **spec: object) -> State:
    """Return a swarm with a running service."""
    state = new_state()
    fields: Any = {"env": OLD, "update": policy(), "rollback": policy(), **spec}
    nodes = [local.node(f"w{n}", n, labels={"zone": "ab"[n % 2]}) for n in (1, 2, 3)]
    local.fill(state, *nodes, local.service("web", replicas, **fields))
    rest(state, NOW)
    return state


def status(state: State) -> str:
    return types.UpdateState.Name(web(state).update_status.state).removeprefix("UPDATE_STATE_")


def test_slots_are_updated_in_turn_with_the_delay() -> None:
    state = swarm(update=policy(delay=duration(10)))
    update(state, NOW)
    seen, now = [], NOW
    while status(state) == "UPDATING":
        now = rest(state, now) or now
        seen.append((now - NOW, sum(each == NEW for each in running(state).values())))
    assert seen == [(10, 1), (20, 2), (25, 3), (25, 3)]
    assert (status(state), web(state).update_status.message) == ("COMPLETED", "update completed")


@pytest.mark.parametrize(("parallelism", "concurrent"), [(1, 1), (2, 2), (0, 5)])
def test_parallelism_limits_concurrent_replacements(parallelism: int, concurrent: int) -> None:
    state = swarm(5, update=policy(parallelism=parallelism, delay=duration(1)))
    update(state, NOW)
    local.settle(state, *LOOPS)
    stopping = [t for t in local.tasks(state) if t.desired_state == types.TASK_STATE_SHUTDOWN]
    assert len(stopping) == concurrent


def test_stop_first_waits_until_the_old_task_has_ended() -> None:
    state = swarm(1)
    (old,) = local.tasks(state)
    update(state, NOW)
    local.settle(state, *LOOPS)
    (new,) = [t for t in local.tasks(state) if t.meta.id != old.meta.id]
    assert (new.state, new.node_id) == (types.TASK_STATE_PENDING, "")
    assert new.message == f"waits until task {old.meta.id} has stopped"
    assert new.reason == types.TASK_REASON_PREDECESSOR
    local.report(state, old.meta.id, types.TASK_STATE_SHUTDOWN)
    local.settle(state, *LOOPS)
    assert local.tasks(state)[0].state == types.TASK_STATE_ASSIGNED


def test_start_first_stops_the_old_task_when_the_new_one_runs() -> None:
    state = swarm(1, update=policy(order=types.UPDATE_ORDER_START_FIRST))
    update(state, NOW)
    local.settle(state, *LOOPS)
    assert running(state) == {1: OLD}
    assert len([t for t in local.tasks(state) if t.desired_state == types.TASK_STATE_RUNNING]) == 2
    rest(state, NOW)
    assert running(state) == {1: NEW}


def test_failure_pauses_update_and_next_update_resumes() -> None:
    state = swarm()
    update(state, NOW, [BAD])
    rest(state, NOW)
    assert status(state) == "PAUSED"
    assert "update paused due to failure or early termination of task " in web(state).update_status.message
    rest(state, NOW + 60)
    assert list(running(state).values()) == [OLD, OLD]
    update(state, NOW + 60)
    finish(state, NOW + 60)
    assert list(running(state).values()) == [NEW] * 3


@pytest.mark.parametrize("starts_first", [False, True])
def test_old_task_is_superseded_only_in_start_first_update(starts_first: bool) -> None:
    """The order of the current update decides, not that of the task's own spec."""
    orders = types.UPDATE_ORDER_STOP_FIRST, types.UPDATE_ORDER_START_FIRST
    state = swarm(1, update=policy(order=orders[not starts_first]))
    (old,) = local.tasks(state)
    local.edit(
        state, types.Service, old.service_id, lambda s: setattr(s.spec.update, "order", orders[starts_first])
    )
    update(state, NOW)
    rest(state, NOW)
    old = state.get(types.Task, old.meta.id)
    assert (old.desired_state, old.superseded) == (types.TASK_STATE_SHUTDOWN, starts_first)


def test_start_first_keeps_the_old_task_until_a_new_one_runs() -> None:
    state = swarm(update=policy(order=types.UPDATE_ORDER_START_FIRST))
    update(state, NOW, [HOPELESS])
    finish(state, NOW)
    rest(state, NOW + 60)
    assert status(state) == "PAUSED"
    assert list(running(state).values()) == [OLD] * 3


def test_a_failing_update_is_rolled_back_and_untouched_tasks_stay() -> None:
    state = swarm(update=policy(failure_action=types.FAILURE_ACTION_ROLLBACK))
    before = {t.meta.id for t in local.tasks(state)}
    update(state, NOW, [BAD])
    rest(state, NOW)
    assert status(state) == "ROLLBACK_STARTED"
    assert "update rolled back due to failure" in web(state).update_status.message
    finish(state, NOW)
    assert list(running(state).values()) == [OLD] * 3
    assert len(before & {t.meta.id for t in local.tasks(state)}) == 2
    assert status(state) == "ROLLBACK_COMPLETED"
    assert not web(state).HasField("previous_spec")


def test_a_rollback_that_fails_pauses_and_is_not_rolled_back() -> None:
    state = swarm(update=policy(failure_action=types.FAILURE_ACTION_ROLLBACK))
    local.edit(state, types.Service, "svc-web", lambda s: s.spec.env.__setitem__(slice(None), [BAD]))
    update(state, NOW, [BAD, "X=2"])
    finish(state, NOW)
    assert status(state) == "ROLLBACK_PAUSED"


def test_failures_up_to_max_ratio_are_tolerated() -> None:
    state = swarm(4, update=policy(parallelism=0, max_failure_ratio=0.25))
    update(state, NOW)
    local.settle(state, *LOOPS)
    work(state, NOW)
    local.settle(state, *LOOPS)
    new = [t.meta.id for t in local.tasks(state)]
    work(state, NOW)
    local.report(state, new[0], types.TASK_STATE_FAILED)
    rest(state, NOW)
    assert (status(state), web(state).update_status.failures) == ("UPDATING", 1)
    local.report(state, new[1], types.TASK_STATE_FAILED)
    rest(state, NOW)
    assert status(state) == "PAUSED"


def test_a_task_that_fails_after_the_monitor_time_is_only_restarted() -> None:
    state = swarm(2, update=policy(delay=duration(30)))
    update(state, NOW)
    rest(state, NOW)
    (new,) = [t for t in local.tasks(state) if list(t.spec.env) == NEW]

    def fail(task: types.Task) -> None:
        task.state = types.TASK_STATE_FAILED
        task.state_at.FromSeconds(int(NOW) + 6)

    local.edit(state, types.Task, new.meta.id, fail)
    rest(state, NOW + 12)
    assert (status(state), web(state).update_status.failures) == ("UPDATING", 0)


def test_placement_change_keeps_tasks_that_still_fit() -> None:
    state = swarm(3)
    before = {t.node_id: t.meta.id for t in local.tasks(state)}

    def pin(service: types.Service) -> None:
        service.spec.constraints.append("node.labels.zone==b")
        updates.begin(service, NOW)

    local.edit(state, types.Service, "svc-web", pin)
    finish(state, NOW)
    after = {t.meta.id: t.node_id for t in local.tasks(state)}
    assert set(after.values()) == {"node-w1", "node-w3"}
    assert {before["node-w1"], before["node-w3"]} < after.keys()


def test_removing_a_node_label_moves_constrained_tasks() -> None:
    state = swarm(2, constraints=["node.labels.zone==b"])
    assert {t.node_id for t in local.tasks(state)} == {"node-w1", "node-w3"}
    local.edit(state, types.Node, "node-w1", lambda n: n.labels.update(zone="c"))
    rest(state, NOW + 60)
    assert Counter(t.node_id for t in local.tasks(state)) == {"node-w3": 2}


def test_a_global_service_is_updated_node_by_node() -> None:
    state = swarm(0, mode=types.SERVICE_MODE_GLOBAL, update=policy(delay=duration(1)))
    update(state, NOW)
    rest(state, NOW)
    assert Counter(t.spec.env[0] for t in local.tasks(state)) == {"X=old": 2, "X=new": 1}
    for n in range(1, 4):
        rest(state, NOW + n)
    assert Counter(t.spec.env[0] for t in local.tasks(state)) == {"X=new": 3}
    assert {t.node_id for t in local.tasks(state)} == {"node-w1", "node-w2", "node-w3"}


def test_an_update_in_the_middle_of_another_one_takes_over() -> None:
    state = swarm(3, update=policy(delay=duration(10)))
    update(state, NOW)
    rest(state, NOW)
    update(state, NOW, ["X=newest"])
    finish(state, NOW)
    assert list(running(state).values()) == [["X=newest"]] * 3


def availability(state: State, node_id: str, to: types.Availability.ValueType) -> None:
    local.edit(state, types.Node, node_id, lambda node: setattr(node, "availability", to))


def on_nodes(state: State) -> dict[str, str]:
    """Return the running task's variable on each node."""
    return {t.node_id: t.spec.env[0] for t in local.tasks(state) if t.state == types.TASK_STATE_RUNNING}


def test_paused_nodes_catch_up_one_at_a_time() -> None:
    state = swarm(0, mode=types.SERVICE_MODE_GLOBAL, update=policy(delay=duration(10)))
    for node_id in ("node-w1", "node-w2"):
        availability(state, node_id, types.AVAILABILITY_PAUSE)
    update(state, NOW)
    now = finish(state, NOW)
    assert status(state) == "COMPLETED"
    assert on_nodes(state) == {"node-w1": "X=old", "node-w2": "X=old", "node-w3": "X=new"}
    for node_id in ("node-w1", "node-w2"):
        availability(state, node_id, types.AVAILABILITY_ACTIVE)
    now += 60
    due = rest(state, now)
    assert (sorted(on_nodes(state).values()), due) == (["X=new", "X=new", "X=old"], now + 10)
    rest(state, now + 10)
    assert set(on_nodes(state).values()) == {"X=new"}
    assert (status(state), web(state).update_status.failures) == ("COMPLETED", 0)


def test_a_paused_node_keeps_its_old_task_while_an_update_is_paused_too() -> None:
    state = swarm(0, mode=types.SERVICE_MODE_GLOBAL)
    availability(state, "node-w1", types.AVAILABILITY_PAUSE)
    update(state, NOW, [BAD])
    finish(state, NOW)
    availability(state, "node-w1", types.AVAILABILITY_ACTIVE)
    rest(state, NOW + 60)
    assert (status(state), on_nodes(state)["node-w1"]) == ("PAUSED", "X=old")


def wanted(state: State) -> dict[int, str]:
    return {t.slot: t.spec.env[0] for t in local.tasks(state) if t.desired_state == types.TASK_STATE_RUNNING}


@pytest.mark.parametrize("ran", [False, True])
@pytest.mark.parametrize("how", ["left", "drained"])
def test_update_waits_for_replacement_of_task_that_lost_its_node(how: str, ran: bool) -> None:
    state = swarm(max_replicas_per_node=1)
    update(state, NOW)
    while not (new := [t for t in local.tasks(state) if list(t.spec.env) == NEW and t.node_id]):
        local.settle(state, *LOOPS)
        work(state, NOW)
    if ran:
        work(state, NOW)
    if how == "left":
        local.edit(state, types.Node, new[0].node_id, lambda n: setattr(n, "state", types.NODE_STATE_DOWN))
        local.edit(
            state, types.Node, new[0].node_id, lambda n: set_node_message(n, "left", types.ABSENCE_LEFT)
        )
    else:
        availability(state, new[0].node_id, types.AVAILABILITY_DRAIN)
    rest(state, NOW)
    rest(state, NOW + 60)
    assert sorted(running(state).values()) == [OLD, OLD]  # the replacement fits on no node
    assert sorted(wanted(state).values()) == ["X=new", "X=old", "X=old"]
    local.put(state, local.node("w4", 4))
    finish(state, NOW + 60)
    assert (status(state), list(running(state).values())) == ("COMPLETED", [NEW] * 3)


def test_clock_set_back_does_not_prolong_update_delay() -> None:
    state = swarm(update=policy(delay=duration(10)))
    update(state, NOW)
    rest(state, NOW)
    back = NOW - 3600
    assert rest(state, back) == back + 10
    assert sorted(running(state).values()) == [NEW, OLD, OLD]
    assert finish(state, back) == back + 25  # two delays and one monitor period
    assert (status(state), list(running(state).values())) == ("COMPLETED", [NEW] * 3)


def test_rollback_skips_a_failed_update() -> None:
    state = swarm(update=policy(failure_action=types.FAILURE_ACTION_PAUSE))
    for env, action in ((BAD, types.FAILURE_ACTION_PAUSE), (HOPELESS, types.FAILURE_ACTION_ROLLBACK)):
        spec = types.ServiceSpec()
        spec.CopyFrom(web(state).spec)
        spec.env[:], spec.update.failure_action = [env], action
        local.edit(state, types.Service, "svc-web", lambda each, to=spec: _apply_spec(each, to, NOW))  # type: ignore[misc]
        finish(state, NOW)
    rest(state, NOW + 60)
    assert (status(state), list(running(state).values())) == ("ROLLBACK_COMPLETED", [OLD] * 3)


def test_a_rollback_keeps_the_replicas_that_were_added_during_the_update() -> None:
    state = swarm(update=policy(delay=duration(10)))
    update(state, NOW)
    rest(state, NOW)
    local.edit(state, types.Service, "svc-web", lambda each: _scale(each, 6, NOW + 1))
    rest(state, NOW + 1)
    assert sorted(running(state).values()) == [NEW] * 4 + [OLD] * 2
    local.edit(state, types.Service, "svc-web", lambda each: updates.roll_back(each, NOW + 2, "asked for"))
    finish(state, NOW + 2)
    assert (status(state), list(running(state).values())) == ("ROLLBACK_COMPLETED", [OLD] * 6)


def test_restart_attempts_with_future_times_are_not_counted() -> None:
    policy_ = types.RestartPolicy(max_attempts=1, window=duration(60))
    ends = [
        types.Task(meta={"id": str(at)}, state=types.TASK_STATE_FAILED, state_at=stamp(at))
        for at in (NOW + 3600, NOW + 3610, NOW + 10)
    ]
    assert not may_restart(ends[1], ends[:2], policy_)
    assert may_restart(ends[2], ends, policy_)


def test_new_restart_policy_resets_attempts() -> None:
    state = swarm(1)
    now = NOW

    def fail() -> None:
        nonlocal now
        (task,) = local.tasks(state)
        local.report(state, task.meta.id, types.TASK_STATE_FAILED)
        for _ in range(2):  # the replacement waits for its restart delay
            now += 60
            rest(state, now)

    for _ in range(3):
        fail()
    before = {task.meta.id for task in local.tasks(state)}
    spec = types.ServiceSpec()
    spec.CopyFrom(web(state).spec)
    spec.restart.max_attempts = 2
    local.edit(state, types.Service, "svc-web", lambda each: _apply_spec(each, spec, now))
    rest(state, now)
    assert {task.meta.id for task in local.tasks(state)} == before, "no task is replaced"
    fail()
    fail()
    assert running(state)
    fail()
    assert not running(state)


def test_as_given_field_replaces_no_task_and_is_not_copied_to_tasks() -> None:
    state = swarm()
    before = {task.meta.id for task in local.tasks(state)}
    local.edit(state, types.Service, "svc-web", lambda each: _apply_spec(each, with_form(each.spec), NOW))
    rest(state, NOW)
    assert (web(state).spec.as_given, status(state)) == (b"{}", "NONE")
    assert {task.meta.id for task in local.tasks(state)} == before

    update(state, NOW)
    finish(state, NOW)
    assert set(map(tuple, running(state).values())) == {tuple(NEW)}
    assert not any(task.spec.as_given for task in local.tasks(state))


def with_form(spec: types.ServiceSpec) -> types.ServiceSpec:
    made = types.ServiceSpec()
    made.CopyFrom(spec)
    made.as_given = b"{}"
    return made


def test_update_moves_no_task_from_a_node_that_the_leader_may_only_have_lost() -> None:
    state = swarm(update=policy(order=types.UPDATE_ORDER_START_FIRST, parallelism=0))

    def set_state(to: types.NodeState.ValueType) -> None:
        for node_id in ("node-w2", "node-w3"):
            local.edit(state, types.Node, node_id, lambda node: setattr(node, "state", to))
        local.settle(state, *LOOPS)

    update(state, NOW)
    set_state(types.NODE_STATE_UNKNOWN)
    assert len(local.tasks(state)) == 4
    set_state(types.NODE_STATE_READY)
    assert len(local.tasks(state)) == 6


def test_empty_sections_that_dockers_client_adds_replace_no_task() -> None:
    assert not updates.needs_update(
        types.ServiceSpec(), types.ServiceSpec(limits={}, reservations={}, dns={})
    )
    assert updates.needs_update(types.ServiceSpec(), types.ServiceSpec(limits={"swap_bytes": 0}))


def test_order_of_host_ports_replaces_no_task() -> None:
    """`--publish-add` moves the port whose sources it changes to the end."""

    def spec(*ports: dict[str, Any]) -> types.ServiceSpec:
        return types.ServiceSpec(endpoint={"ports": [{"mode": types.PUBLISH_MODE_HOST, **e} for e in ports]})

    first, second = {"published": 8080, "target": 80}, {"published": 8081, "target": 80}
    assert not updates.needs_update(spec(first, second), spec(second, first | {"allow_from": ["10.0.0.0/8"]}))
    assert updates.needs_update(spec(first, second), spec(second, first | {"target": 81}))
