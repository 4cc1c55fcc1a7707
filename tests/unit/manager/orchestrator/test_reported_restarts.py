"""What the managers do with the restarts that a worker made without them."""

import pytest
from tests.sim.slot_world import RUNNING, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.restarts import add_local
from swarmnet.manager.dispatcher.assigned_tasks import AssignedTasks

FAILED = types.TASK_STATE_FAILED


def report(world, runs_s, state=RUNNING, node_id="node-w1"):
    (task,), counted = world.processes("web"), types.LocalRestarts()
    for each in runs_s:
        counted = add_local(counted, task, cause="boom", ended_at=world.now, ran_s=each)
    if state == FAILED:
        world.hosts["w1"].end(task.meta.id, state)
    status = dispatcher.TaskStatus(task_id=task.meta.id, state=state, local_restarts=counted)
    world.statuses.offer(node_id, [status])
    world.settle()
    return world.state.get(types.Task, task.meta.id)


def test_count_of_a_task_that_is_starting_again_is_stored_only_from_its_node_and_never_falls():
    world = World(local.service("web"), workers=1)
    assert report(world, [9], node_id="node-w2").local_restarts.count == 0
    task = report(world, [9, 9], types.TASK_STATE_PREPARING)
    assert (task.state, task.local_restarts.count, len(world.starts)) == (RUNNING, 2, 1)
    assert report(world, [9]).local_restarts.count == 2


@pytest.mark.parametrize("window_s", [0, 3600])
def test_managers_and_workers_share_the_restart_limit(window_s):
    policy = types.RestartPolicy(max_attempts=3, window={"seconds": window_s})
    world = World(local.service("web", restart=policy), workers=1)
    report(world, [9], FAILED)
    (encoded,) = AssignedTasks(world.state).encoded("node-w1").values()
    used = dispatcher.Assignment.FromString(encoded).tasks[0].earlier_attempts
    assert (used.count, len(used.ended_at)) == (2, 2 if window_s else 0)
    report(world, [9], FAILED)
    assert world.processes("web") == []


@pytest.mark.parametrize(
    ("ran_s", "result"), [(1, types.UPDATE_STATE_PAUSED), (500, types.UPDATE_STATE_COMPLETED)]
)
def test_new_leader_judges_an_update_by_the_workers_report(ran_s, result):
    world = World(local.service("web"), workers=1)
    world.update("web")
    world.settle(waits=False)
    world.now += 600
    world.elect()
    local.settle(world.state, *world.plans, now=world.now)
    report(world, [ran_s])
    assert world.state.get(types.Service, "svc-web").update_status.state == result
