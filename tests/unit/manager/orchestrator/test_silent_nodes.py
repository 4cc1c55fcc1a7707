"""What happens to the tasks of a node that falls silent or reboots."""

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types

PINNED = ["node.hostname==w1"]
ONCE = {"condition": types.RESTART_CONDITION_NONE}
JOB = {"mode": types.SERVICE_MODE_REPLICATED_JOB, "restart": ONCE}
GLOBAL = {"mode": types.SERVICE_MODE_GLOBAL}


def down(*objects, **options):
    world = World(*objects, **options)
    world.mark_down("w1")
    world.settle()
    return world


def excused(**spec):
    world = World(local.service("app", **spec))
    for name in "w1", "w2":
        world.excuse(name, "w3")
    world.settle()
    return world


def heal(world):
    for name in world.hosts:
        world.reconnect(name)
    world.settle()


@pytest.mark.parametrize("spec", [{}, GLOBAL, JOB, {"stateful": True}])
def test_task_that_nothing_can_replace_is_kept_and_adopted(spec):
    world = down(local.network("net"), local.service("app", 1, ["net-net"], constraints=PINNED, **spec))
    task = world.tasks("app")[0]
    assert (task.state, task.desired_state, task.unreachable) == (RUNNING, RUNNING, True)
    heal(world)
    assert [(t.meta.id, t.unreachable, t.message) for t in world.tasks("app")] == [(task.meta.id, False, "")]


@pytest.mark.parametrize("cidr", ["10.0.1.0/24", "10.0.1.0/29"], ids=["free addresses", "full network"])
def test_replaceable_tasks_move_without_a_delay(cidr):
    world = World(local.network("net", cidr), local.service("app", 4, ["net-net"]))
    assert len(world.starts) == 4
    world.mark_down("w1")
    world.settle(waits=False)
    assert {t.state for t in world.tasks("app") if t.node_id == "node-w1"} == {types.TASK_STATE_ORPHANED}
    assert sorted(t.slot for t in world.tasks("app") if t.state == RUNNING) == [1, 2, 3, 4]


@pytest.mark.parametrize("spec", [JOB, {"restart": ONCE}])
def test_result_of_a_silent_node_is_adopted(spec):
    world = down(local.service("app", constraints=PINNED, **spec))
    world.hosts["w1"].end(world.starts[0].meta.id, types.TASK_STATE_COMPLETE)
    heal(world)
    assert [task.state for task in world.tasks("app")] == [types.TASK_STATE_COMPLETE]


def test_global_service_keeps_the_records_that_its_logs_need():
    world = down(local.service("app", **GLOBAL))
    heal(world)
    assert {task.meta.id for task in world.tasks("app")} == {task.meta.id for task in world.starts}


def test_update_of_a_global_service_skips_a_silent_node_and_catches_up():
    world = down(local.service("app", **GLOBAL))
    world.update("app")
    world.settle()
    assert world.state.get(types.Service, "svc-app").update_status.state == types.UPDATE_STATE_COMPLETED
    heal(world)
    assert [task.spec_version for task in world.processes("app")] == [2, 2, 2]


@pytest.mark.parametrize("spec", [{}, GLOBAL, {"stateful": True}])
def test_removed_service_does_not_wait_for_a_down_node(spec):
    world = down(local.service("app", constraints=PINNED, **spec))
    local.remove(world.state, types.Service, "svc-app")
    world.settle()
    assert world.tasks("app") == []


@pytest.mark.parametrize("change", [{"drained_by_force": True}, {"absence": types.ABSENCE_LEFT}])
def test_node_that_is_given_up_loses_its_unreachable_tasks(change):
    world = down(local.service("app", constraints=PINNED))
    world.set_node("w1", **change)
    world.settle()
    assert [task.state for task in world.tasks("app")] == [
        types.TASK_STATE_ORPHANED,
        types.TASK_STATE_PENDING,
    ]


@pytest.mark.parametrize(
    "mounts", [[], [{"type": types.MOUNT_TYPE_VOLUME, "source": "v", "read_only": True}]]
)
def test_extra_task_runs_until_the_original_returns(mounts):
    world = excused(mounts=mounts)
    assert world.running_on("app") == ["w1", "w3"]
    heal(world)
    assert world.processes("app") == world.starts[:1]
    world.update("app")
    world.settle()
    assert world.running_on("app") == ["w1"]


def test_extra_task_stays_if_the_original_died_with_its_host():
    world = excused()
    world.hosts["w1"].reboot()
    world.reconnect("w1")
    local.settle(world.state, *world.plans)  # the node is ready before it reports
    heal(world)
    assert (world.running_on("app"), len(world.starts)) == (["w3"], 2)


@pytest.mark.parametrize("spec", [JOB, {"stateful": True}, {"mounts": VOLUME}])
def test_no_extra_task_where_running_twice_does_harm(spec):
    assert [task.unreachable for task in excused(**spec).tasks("app")] == [True]


@pytest.mark.parametrize("condition", types.RestartCondition.values())
def test_reboots_use_no_restart_attempt(condition):
    world = World(local.service("app", restart={"condition": condition, "max_attempts": 1}), workers=1)
    for _ in range(4):
        world.hosts["w1"].reboot()
        world.settle(waits=False)
    assert [task.state for task in world.tasks("app")] == [*[types.TASK_STATE_SHUTDOWN] * 4, RUNNING]
