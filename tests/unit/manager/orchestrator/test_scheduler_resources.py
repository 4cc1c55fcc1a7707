"""Tests of reservations, per-node replica limits and placement preferences."""

from collections import Counter

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.generic_resources import parse_owned
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import State
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.orchestrator import allocator, scheduler
from swarmnet.manager.orchestrator.scheduler_usage import parse_preference

GIB = 1 << 30


def swarm(*objects: object) -> State:
    state = new_state()
    local.fill(state, *objects)
    local.settle(state, trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
    return state


def node(name: str, index: int, **labels: str) -> types.Node:
    made = local.node(name, index, labels=labels)
    made.capabilities.nano_cpus, made.capabilities.memory_bytes = 2 * 10**9, 4 * GIB
    return made


def pending(state: State) -> list[str]:
    return [task.message for task in local.tasks(state) if not task.node_id]


def test_reservations_must_fit_unreserved_resources() -> None:
    reserved = types.Resources(nano_cpus=10**9, memory_bytes=3 * GIB)
    state = swarm(node("w1", 1), node("w2", 2), local.service("web", 3, reservations=reserved))
    assert Counter(task.node_id for task in local.tasks(state)) == {"node-w1": 1, "node-w2": 1, "": 1}
    left = "1024 of 4096 MiB memory left"
    why = f"insufficient resources on 2 nodes: w1, w2: {left}"
    assert pending(state) == [f"no suitable node ({why})"]


def test_generic_resources_are_assigned_and_released() -> None:
    has = types.NodeCapabilities(generic_resources=parse_owned(["gpu=a", "gpu=b"]))
    gpus = local.node("w1", 1, capabilities=has)
    reserved = types.Resources(generic={"gpu": 1})
    state = swarm(gpus, node("w2", 2), local.service("web", 3, reservations=reserved))
    placed = {each.names[0]: task for task in local.tasks(state) for each in task.generic_resources}
    assert (sorted(placed), {task.node_id for task in placed.values()}) == (["a", "b"], {"node-w1"})
    why = "insufficient resources on 2 nodes: w1: 0 of 2 gpu left, w2: 0 of 0 gpu left"
    assert pending(state) == [f"no suitable node ({why})"]
    worker = state.get(types.Node, "node-w1")
    assert worker is not None
    assigned = Assignments(state, ()).of(worker).base.tasks
    assert sorted(each.task.spec.env[0] for each in assigned) == [
        "DOCKER_RESOURCE_GPU=a",
        "DOCKER_RESOURCE_GPU=b",
    ]
    local.report(state, placed["b"].meta.id, types.TASK_STATE_COMPLETE)
    local.settle(state, trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
    running = [task for task in local.tasks(state) if task.node_id and task.state < types.TASK_STATE_COMPLETE]
    assert sorted(task.generic_resources[0].names[0] for task in running) == ["a", "b"]


def test_max_replicas_per_node_is_enforced() -> None:
    state = swarm(node("w1", 1), local.service("web", 3, max_replicas_per_node=2))
    assert pending(state) == ["no suitable node (max replicas per node limit of 2 reached on 1 node)"]


def test_placement_preferences_spread_hierarchically() -> None:
    nodes = [
        node("w1", 1, zone="a", rack="1"),
        node("w2", 2, zone="a", rack="1"),
        node("w3", 3, zone="a", rack="2"),
        node("w4", 4, zone="b", rack="1"),
        node("w5", 5),
    ]
    preferences = ["spread=node.labels.zone", "spread=node.labels.rack"]
    state = swarm(*nodes, local.service("web", 12, placement_preferences=preferences))
    counts = Counter(task.node_id for task in local.tasks(state))
    assert counts == {"node-w1": 1, "node-w2": 1, "node-w3": 2, "node-w4": 4, "node-w5": 4}


@pytest.mark.parametrize("text", ["", "zone", "spread=zone", "spread=node.labels.", "pack=node.labels.a"])
def test_a_bad_preference_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid placement preference"):
        parse_preference(text)
