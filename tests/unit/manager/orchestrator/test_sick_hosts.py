"""Slots beside a node that cannot run tasks, and tasks that cannot be killed."""

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.unit import local_raft as local
from tests.unit.manager.orchestrator.test_evictions import drain, on_w1, watch

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.data_warnings import drain_warnings

NEVER = {"condition": types.RESTART_CONDITION_NONE}


def update_status(world):
    return world.state.get(types.Service, "svc-app").update_status


def versions(world):
    return [each.spec.force_update for each in world.processes("app")]


def test_sick_node_keeps_its_tasks_and_gets_new_ones_only_after_it_recovers():
    world = on_w1(1, max_replicas_per_node=2)
    world.set_fault("w1", "its disk is full\nFree space.")
    world.set_spec("app", replicas=4)
    world.settle()
    assert world.running_on("app") == ["w1", "w2", "w2"]
    assert "1 node cannot run tasks: w1: its disk is full;" in world.tasks("app")[-1].message
    world.set_fault("w1", "")
    world.settle()
    assert (world.running_on("app"), len(world.tasks("app"))) == (["w1", "w1", "w2", "w2"], 4)


@pytest.mark.parametrize("mode", [types.SERVICE_MODE_REPLICATED, types.SERVICE_MODE_REPLICATED_JOB])
@pytest.mark.parametrize(("restart", "runs"), [(NEVER, 1), ({"max_attempts": 1}, 2)])
def test_task_that_its_host_could_not_start_moves_without_using_an_attempt(mode, restart, runs):
    world = World(local.service("app", 0, mode=mode, restart=restart), workers=2)
    world.hosts["w1"].is_sick, world.hosts["w2"].starts_as = True, types.TASK_STATE_FAILED
    world.set_spec("app", replicas=1)
    world.settle()
    assert [each.node_id for each in world.tasks("app")] == ["node-w1", *["node-w2"] * runs]


def test_hosts_rejection_neither_pauses_an_update_nor_lets_it_take_the_next_slot():
    world = on_w1(2, workers=3)
    world.hosts["w2"].is_sick = True
    world.update("app")
    assert watch(world, 40)[0] == 1
    assert sum(each.host_fault for each in world.tasks("app")) == 1
    assert (update_status(world).state, versions(world)) == (types.UPDATE_STATE_COMPLETED, [1, 1])


@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize("is_reported_late", [False, True])
def test_slot_waits_with_its_data(stateful, is_reported_late):
    world = on_w1(1, mounts=VOLUME, stateful=stateful)
    world.hosts["w1"].end(world.tasks("app")[0].meta.id, types.TASK_STATE_FAILED)
    world.hosts["w1"].is_sick = True
    if is_reported_late:
        watch(world, 30)
    for fault, nodes in ("its disk is full", []), ("", ["w1"]):
        world.set_fault("w1", fault)
        world.settle()
        assert world.running_on("app") == nodes
        assert fault in world.tasks("app")[-1].message


@pytest.mark.parametrize("tie", [{"mounts": VOLUME}, {"constraints": ["node.hostname==w1"]}, {"workers": 1}])
def test_update_keeps_a_task_whose_successor_could_not_start(tie):
    world = on_w1(1, **tie)
    world.set_fault("w1", "its disk is full")
    world.update("app")
    world.settle()
    assert versions(world) == [0]
    assert "w1 cannot run tasks: its disk is full" in update_status(world).postponed
    world.set_fault("w1", "")
    world.settle()
    assert (versions(world), world.running_on("app"), update_status(world).postponed) == ([1], ["w1"], "")


def test_update_moves_other_tasks_off_the_sick_node():
    world = on_w1(2)
    world.set_fault("w1", "its disk is full")
    world.update("app")
    world.settle()
    assert world.running_on("app") == ["w2", "w2"]
    assert not any(each.host_fault for each in world.tasks("app"))


@pytest.mark.parametrize(("is_reported_late", "meanwhile"), [(False, [0, 1]), (True, [1])])
def test_global_update_skips_the_sick_node_and_catches_up(is_reported_late, meanwhile):
    world = World(local.service("app", 0, mode=types.SERVICE_MODE_GLOBAL), workers=2)
    world.hosts["w1"].is_sick = True
    world.update("app")
    if is_reported_late:
        watch(world, 5)
    for fault, expected in ("its disk is full", meanwhile), ("", [1, 1]):
        world.set_fault("w1", fault)
        world.settle()
        assert (versions(world), update_status(world).state) == (expected, types.UPDATE_STATE_COMPLETED)
        assert sum(each.desired_state == RUNNING for each in world.tasks("app")) == len(expected)


@pytest.mark.parametrize("cause", [lambda world: None, drain, lambda world: world.update("app")])
def test_unkillable_task_is_replaced_elsewhere_without_a_key_rotation(cause):
    world = on_w1(1)
    (stuck,), scope = world.tasks("app"), world.state.get(types.KeyScope, "net-net")
    cause(world)
    local.settle(world.state, *world.plans, now=world.now)
    world.hosts["w1"].unkillable.add(stuck.meta.id)
    world.settle()
    old, new = world.tasks("app")
    assert (old.state, new.state, new.node_id) == (types.TASK_STATE_ORPHANED, RUNNING, "node-w2")
    assert "cannot be killed" in old.message
    assert world.state.get(types.KeyScope, "net-net") == scope


@pytest.mark.parametrize("cause", [lambda world: None, drain, lambda world: world.update("app")])
def test_stateful_slot_waits_for_its_unkillable_task(cause):
    world = on_w1(1, stateful=True)
    host, id_ = world.hosts["w1"], world.tasks("app")[0].meta.id
    host.unkillable.add(id_)
    cause(world)
    world.settle()
    stuck = world.tasks("app")[0]
    assert (len(world.starts), stuck.unreachable) == (1, True)
    assert "cannot be killed" in stuck.message
    assert "stateful" in stuck.message
    host.end(id_, types.TASK_STATE_FAILED)
    world.settle()
    assert (len(world.starts), len(world.processes("app"))) == (2, 1)


def test_only_a_new_run_makes_an_unkillable_task_reachable_again():
    world = on_w1(1, stateful=True)
    id_ = world.tasks("app")[0].meta.id
    for report, unreachable in (
        ({"unkillable": True}, True),
        ({}, True),
        ({"local_restarts": {"count": 1}}, False),
    ):
        world.statuses.offer("node-w1", [TaskStatus(task_id=id_, state=RUNNING, **report)])
        local.settle(world.state, *world.plans, now=world.now)
        assert [each.unreachable for each in world.tasks("app")] == [unreachable]


def test_refused_new_tasks_do_not_hold_up_another_services_removal():
    world = World(local.service("large", 0), local.service("hog", 1))
    world.set_spec("large", replicas=500)
    world.set_spec("hog", replicas=0)
    planned = set()
    for _ in range(3):  # as on a full disk, nothing is committed
        world.plans[2](transaction := Transaction(world.state), world.now)
        planned |= {each.spec.name for each in transaction.put_objects(types.Task)}
    assert planned == {"large", "hog"}


def test_recovered_node_gets_its_share_again():
    world = World(local.service("app", 0), workers=2)
    world.hosts["w1"].is_sick = True
    world.set_spec("app", replicas=8)
    world.settle()
    for fault in "its disk is full", "":
        world.now += 10
        world.set_fault("w1", fault)
    world.set_spec("app", replicas=10)
    world.settle()
    assert world.running_on("app").count("w1") == 2


def test_drain_names_the_volume_of_a_slot_that_waits_for_the_node():
    world = on_w1(1, mounts=VOLUME, stateful=False)
    world.set_fault("w1", "its disk is full")
    world.hosts["w1"].end(world.tasks("app")[0].meta.id, types.TASK_STATE_FAILED)
    world.settle()
    warnings = [list(drain_warnings(Transaction(world.state), world.node(name))) for name in world.hosts]
    assert warnings == [["the volumes of these tasks stay behind on w1: app.1 (volume data)"], []]
