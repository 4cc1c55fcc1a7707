"""Tests that unschedulable tasks are cheap, do not delay other tasks, and report a reason."""

from typing import Any

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.moment import Moment
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.orchestrator import allocator, scheduler, scheduler_filters
from swarmnet.manager.orchestrator.scheduler import Scheduler

LARGE = types.Resources(nano_cpus=8 * 10**9)


def node(number: int, cpus: int = 4) -> types.Node:
    capabilities = types.NodeCapabilities(nano_cpus=cpus * 10**9)
    return local.node(f"w{number}", number, capabilities=capabilities)


class Swarm:
    """A swarm in which all control loops except the scheduler are settled after each change."""

    def __init__(self, *objects: object) -> None:
        self.state = new_state()
        self.scheduler = Scheduler()
        self._others = trusting_orchestrator().plan, allocator.Allocator().plan
        local.fill(self.state, *objects)
        self.settle()

    def settle(self, now: float = local.NOW) -> float | None:
        return local.settle(self.state, *self._others, self.scheduler.plan, now=now)

    def put(self, *objects: object) -> None:
        local.put(self.state, *objects)
        local.settle(self.state, *self._others)

    def of(self, service: str) -> list[types.Task]:
        return [task for task in local.tasks(self.state) if task.service_id == f"svc-{service}"]


@pytest.fixture
def evaluated(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the hostname of each node that the scheduler evaluates."""
    hostnames: list[str] = []
    ready = scheduler_filters.READY.passes

    def passes(needs: Any, each: types.Node) -> bool:
        hostnames.append(each.hostname)
        return ready(needs, each)

    watched = scheduler_filters.Filter(passes, scheduler_filters.READY.explain)
    standing = tuple(watched if each is scheduler_filters.READY else each for each in scheduler_filters.FIXED)
    for module in scheduler, scheduler_filters:
        monkeypatch.setattr(module, "FIXED", standing)
    return hostnames


def test_pass_evaluates_only_changed_nodes(evaluated: list[str]) -> None:
    swarm = Swarm(*map(node, range(1, 51)), local.service("large", 300, reservations=LARGE))
    assert len(evaluated) == 50  # for 300 tasks
    evaluated.clear()
    swarm.put(local.network("unrelated"))
    swarm.settle()
    assert evaluated == []
    local.edit(swarm.state, types.Node, "node-w7", lambda each: each.labels.update(zone="a"))
    local.commit(swarm.state, lambda t: swarm.scheduler.plan(t, local.NOW))
    assert evaluated[:1] == ["w7"]


def test_placement_has_priority_over_writing_reasons() -> None:
    swarm = Swarm(*map(node, range(1, 5)))
    swarm.put(local.service("large", 500, reservations=LARGE), local.service("small", 4))
    local.commit(swarm.state, lambda t: swarm.scheduler.plan(t, local.NOW))
    assert [task.state for task in swarm.of("small")] == [types.TASK_STATE_ASSIGNED] * 4
    swarm.settle()
    assert {task.message[:16] for task in swarm.of("large")} == {"no suitable node"}


def test_many_task_groups_are_evaluated_in_batches(evaluated: list[str]) -> None:
    swarm = Swarm(*map(node, range(1, 301)))
    swarm.put(
        *(local.service(f"s{n}", reservations=LARGE, constraints=[f"node.hostname!={n}"]) for n in range(100))
    )
    local.commit(swarm.state, lambda t: swarm.scheduler.plan(t, local.NOW))
    assert 0 < len(evaluated) <= 5_600
    swarm.settle()
    assert len(evaluated) == 100 * 300


@pytest.mark.parametrize("by", ["a new node", "a task that ends", "a smaller reservation"])
def test_unschedulable_task_is_placed_as_soon_as_it_fits(by: str) -> None:
    half = types.Resources(nano_cpus=3 * 10**9)
    swarm = Swarm(node(1), local.service("first", reservations=half), local.service("web", reservations=half))
    stuck = "web" if swarm.of("first")[0].node_id else "first"
    assert not swarm.of(stuck)[0].node_id
    if by == "a new node":
        swarm.put(node(2))
    elif by == "a task that ends":
        local.remove(swarm.state, types.Service, "svc-first" if stuck == "web" else "svc-web")
        swarm.settle()
        (gone,) = (task for task in local.tasks(swarm.state) if task.node_id)
        local.report(swarm.state, gone.meta.id, types.TASK_STATE_SHUTDOWN)
    else:

        def smaller(service: types.Service) -> None:
            service.spec.reservations.nano_cpus = 10**9
            service.spec_version += 1
            service.update_status.state = types.UPDATE_STATE_UPDATING

        local.edit(swarm.state, types.Service, f"svc-{stuck}", smaller)
    swarm.settle()
    assert [bool(task.node_id) for task in swarm.of(stuck) if task.desired_state <= 4] == [True]


def test_reason_is_updated_when_nodes_change() -> None:
    swarm = Swarm(node(1), local.service("web", 3, reservations=LARGE))
    assert {task.message for task in swarm.of("web")} == {
        "no suitable node (insufficient resources on 1 node: w1: 4 of 4 CPUs left)"
    }
    local.edit(swarm.state, types.Node, "node-w1", lambda n: setattr(n, "availability", 2))
    swarm.settle()
    assert {task.message for task in swarm.of("web")} == {"no suitable node (1 node paused or drained: w1)"}


def test_reason_of_a_large_group_is_updated_after_a_delay() -> None:
    swarm = Swarm(node(1), local.service("web", 400, reservations=LARGE))
    before, message = swarm.state.index, swarm.of("web")[0].message
    local.put(swarm.state, node(2))
    due = swarm.settle()
    assert (swarm.state.index, swarm.of("web")[0].message) == (before + 1, message)
    assert due is not None
    swarm.settle(now=due + 10)
    assert {task.message for task in swarm.of("web")} == {
        "no suitable node (insufficient resources on 2 nodes: w1, w2: 4 of 4 CPUs left)"
    }


def restarting(state: State) -> None:
    """Add a task with a restart delay of five seconds."""
    local.put(
        state,
        types.Task(
            meta=types.Meta(id="task"),
            service_id="svc-web",
            spec=types.ServiceSpec(image="host"),
            state=types.TASK_STATE_PENDING,
            desired_state=types.TASK_STATE_RUNNING,
            not_before=stamp(local.NOW + 5),
        ),
    )


@pytest.mark.parametrize("set_by_s", [-3600.0, -2.0, 0.0])
def test_restart_is_not_delayed_by_clock_set_back(set_by_s: float) -> None:
    state, plan = new_state(), Scheduler().plan
    local.fill(state, node(1))
    restarting(state)

    def placed(after_s: float, *, was_set: bool = True) -> bool:
        wall = local.NOW + after_s + (set_by_s if was_set else 0)
        local.commit(state, lambda t: plan(t, Moment(wall, after_s)))
        (task,) = local.tasks(state)
        return bool(task.node_id)

    assert not placed(0, was_set=False)
    for after_s in (1, 2, 3, 4):
        local.edit(state, types.Task, "task", lambda each: setattr(each, "message", str(after_s)))  # noqa: B023
        assert not placed(after_s)
    assert placed(5)


def test_new_leader_with_slow_clock_keeps_restart_delay() -> None:
    state, plan = new_state(), Scheduler().plan
    local.fill(state, node(1))
    restarting(state)
    behind = local.NOW - 3600
    assert plan(Transaction(state), Moment(behind, 7)) == behind + 5


@pytest.mark.parametrize(
    ("ago_s", "version", "places"),
    [(10, 1, {"node-w2", "node-w3"}), (600, 1, {"node-w1"}), (10, 2, {"node-w1"})],
)
def test_only_recent_failures_of_same_spec_count_against_node(
    ago_s: float, version: int, places: set[str]
) -> None:
    state = new_state()
    failed = [
        types.Task(
            meta=types.Meta(id=f"failed-{number}"),
            service_id="svc-web",
            node_id="node-w1",
            state=types.TASK_STATE_FAILED,
            desired_state=types.TASK_STATE_SHUTDOWN,
            spec_version=1,
            state_at=stamp(local.NOW - ago_s),
        )
        for number in range(3)
    ]
    fresh = types.Task(
        meta=types.Meta(id="fresh"),
        service_id="svc-web",
        spec=types.ServiceSpec(image="host"),
        state=types.TASK_STATE_PENDING,
        desired_state=types.TASK_STATE_RUNNING,
        spec_version=version,
    )
    local.fill(state, *map(node, range(1, 4)), *failed, fresh)
    local.settle(state, Scheduler().plan)
    (task,) = local.tasks(state)
    assert task.node_id in places
