"""Tests of start-first updates whose new tasks fit only where the old ones run."""

from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.willing_workers import LOOPS, policy, rest, running, update, web, work

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.generic_resources import parse_owned
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State

NOW = local.NOW
OLD, NEW = ["X=old"], ["X=new"]
PORT = types.PublishedPort(published=8080, target=80, mode=types.PUBLISH_MODE_HOST)
NEEDS: dict[str, dict[str, Any]] = {
    "port": {"endpoint": types.EndpointSpec(ports=[PORT])},
    "limit": {"max_replicas_per_node": 1},
    "memory": {"reservations": types.Resources(memory_bytes=600)},
    "cpu": {"reservations": types.Resources(nano_cpus=2)},
    "named": {"reservations": types.Resources(generic={"gpu": 1})},
    "counted": {"reservations": types.Resources(generic={"ssd": 2})},
}
"""Service options that let only one task fit on each node."""


def swarm(replicas: int, nodes: int = 3, **spec: Any) -> State:
    """Return a swarm with a running service."""
    state = new_state()
    has = types.NodeCapabilities(
        nano_cpus=3, memory_bytes=1000, generic_resources=parse_owned(["gpu=a", "ssd=3"])
    )
    first = policy(order=types.UPDATE_ORDER_START_FIRST, **spec.pop("update", {}))
    service = local.service("web", replicas, env=OLD, update=first, rollback=first, **spec)
    local.fill(state, *(local.node(f"w{n}", n, capabilities=has) for n in range(1, nodes + 1)), service)
    rest(state, NOW)
    return state


def follow(state: State) -> list[int]:
    """Run the update to its end, and return the number of running tasks after each step."""
    seen, now = [], NOW
    while web(state).update_status.state == types.UPDATE_STATE_UPDATING:
        due = local.settle(state, *LOOPS, now=now)
        seen.append(sum(map(len, running(state).values())))
        if not work(state, now):
            if due is None:
                break
            now = max(now, due)
    return seen


@pytest.mark.parametrize("parallelism", [1, 0])
@pytest.mark.parametrize("need", NEEDS)
def test_one_old_task_at_a_time_makes_room(need: str, parallelism: int) -> None:
    state = swarm(3, update={"parallelism": parallelism}, **NEEDS[need])
    assert len(running(state)) == 3
    update(state, NOW)
    assert min(follow(state)) == 2
    assert web(state).update_status.state == types.UPDATE_STATE_COMPLETED
    assert running(state) == dict.fromkeys((1, 2, 3), NEW)


def test_with_room_elsewhere_the_new_task_starts_first() -> None:
    state = swarm(3, 4, update={"parallelism": 0}, **NEEDS["port"])
    update(state, NOW)
    assert min(follow(state)) == 3
    assert running(state) == dict.fromkeys((1, 2, 3), NEW)


def test_each_task_of_a_global_service_makes_room_on_its_node() -> None:
    state = swarm(0, mode=types.SERVICE_MODE_GLOBAL, **NEEDS["port"])
    update(state, NOW)
    assert min(follow(state)) == 2
    assert web(state).update_status.state == types.UPDATE_STATE_COMPLETED
    assert [task.spec.env for task in local.tasks(state)] == [NEW] * 3


def test_waiting_task_names_its_predecessor() -> None:
    state = swarm(1, 1, **NEEDS["port"])
    (old,) = local.tasks(state)
    update(state, NOW)
    local.settle(state, *LOOPS)
    (new,) = (each for each in local.tasks(state) if each.meta.id != old.meta.id)
    assert new.message == f"waits until task {old.meta.id} has stopped"
    assert new.reason == types.TASK_REASON_PREDECESSOR
    work(state, NOW)
    local.settle(state, *LOOPS)
    (new,) = local.tasks(state)
    assert (new.node_id, new.message) == ("node-w1", "")


def test_old_task_keeps_running_if_stopping_it_would_not_help() -> None:
    """The new task also needs a label that no node has."""
    state = swarm(3, **NEEDS["port"])

    def change(service: types.Service) -> None:
        service.spec.constraints.append("node.labels.zone==a")

    local.edit(state, types.Service, "svc-web", change)
    update(state, NOW)
    rest(state, NOW)
    waiting = [task.message for task in local.tasks(state) if not task.node_id]
    assert waiting == ["no suitable node (constraint node.labels.zone==a not met by 3 nodes)"]
    assert running(state) == dict.fromkeys((1, 2, 3), OLD)
