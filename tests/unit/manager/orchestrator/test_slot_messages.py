"""What a task says about its node, and what a waiting update or drain says about the slots that hold it."""

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.machine import waiting_advice
from swarmnet.core.text.timestamps import seconds

WRITER, STATEFUL = {"mounts": VOLUME, "stateful": False}, {"stateful": True}
GLOBAL = {"mode": types.SERVICE_MODE_GLOBAL}
HARM = "; a second task could do harm, so this one is replaced only if the node is marked down"
UNKILLABLE = (
    "it cannot be killed, and probably waits for a disk or a mount. Repair that storage, or reboot node w1"
)


def first_task(world):
    world.settle(waits=False)
    return next(task for task in world.tasks("db") if task.node_id == "node-w1")


def stateful_wait(remedy):
    return f"the service is stateful, so the slot waits for node w1. {remedy}"


SILENT_WAIT = (
    f"; {stateful_wait('Bring it back')}. Only if its host is off for good, run `swarmnet node rm --force "
    "node-w1`; a slot whose data it has then waits for a restored or an empty volume"
)


@pytest.mark.parametrize(
    ("spec", "if_silent", "if_down"),
    [
        ({}, "", ""),
        (WRITER, HARM, ""),
        (STATEFUL, SILENT_WAIT, SILENT_WAIT),
        (STATEFUL | GLOBAL, "", ""),
    ],
)
def test_unreachable_task_says_what_its_slot_waits_for(spec, if_silent, if_down):
    world = World(local.service("db", **spec), workers=1)
    world.excuse("w1", "w2")
    assert first_task(world).message == f"node w1 is silent{if_silent}"
    world.mark_down("w1")
    assert first_task(world).message == f"node w1 is down{if_down}"


def test_unkillable_task_asks_for_a_repair_until_its_node_is_down():
    world = World(local.service("db", **STATEFUL), workers=1)
    world.hosts["w1"].unkillable.update(world.hosts["w1"].processes)
    assert first_task(world).message == f"{UNKILLABLE}; the service is stateful, so the slot waits until then"
    world.mark_down("w1")
    assert first_task(world).message.startswith("node w1 is down")


@pytest.mark.parametrize(
    ("node", "remedy"),
    [
        ({"role": types.ROLE_MANAGER}, "Demote it"),
        ({"state": types.NODE_STATE_DOWN, "absence": types.ABSENCE_LEFT}, "Join its host again"),
        ({"state": types.NODE_STATE_DOWN}, "Bring it back"),
        (
            {"availability": types.AVAILABILITY_DRAIN},
            "End its drain with `swarmnet node update --availability active node-w1`",
        ),
        (
            {"capabilities": {"conditions": [{"kind": types.CONDITION_KIND_CANNOT_RUN_TASKS}]}},
            "Repair its host",
        ),
        ({}, "Make the task fit there"),
    ],
)
def test_advice_for_a_waiting_slot_fits_its_node(node, remedy):
    assert waiting_advice(local.node("w1", 1, **node)) == stateful_wait(remedy)


def test_task_of_a_removed_node_says_when_and_why_it_ended():
    world = World(local.service("db"), workers=1)
    world.now += 100
    local.remove(world.state, types.Node, "node-w1")
    task = first_task(world)
    assert (task.state, task.message) == (types.TASK_STATE_ORPHANED, "its node was removed")
    assert seconds(task.state_at) == pytest.approx(world.now, abs=0.01)


@pytest.mark.parametrize(
    ("down", "names"), [(3, "kv.1, kv.2, kv.3 are"), (5, "kv.1, kv.2, kv.3 and 2 more are")]
)
def test_drain_names_the_first_three_members_that_hold_it(down, names):
    world = World(local.service("kv", 6, stateful=True, update={"parallelism": 1}), workers=6)
    for number in range(1, down + 1):
        world.mark_down(f"w{number}")
    world.set_node("w6", availability=types.AVAILABILITY_DRAIN)
    world.settle()
    (task,) = (each for each in world.tasks("kv") if each.node_id == "node-w6")
    assert task.eviction_wait == f"{names} down, and --update-parallelism is 1"
    assert (task.desired_state, task.eviction_wait_is_quorum) == (RUNNING, True)
