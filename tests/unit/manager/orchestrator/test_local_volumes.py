"""A slot follows its local volumes, and a stateful one waits for them."""

import pytest
from tests.sim.slot_world import VOLUME, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types

DRAIN = {"availability": types.AVAILABILITY_DRAIN}
START_FIRST = {"order": types.UPDATE_ORDER_START_FIRST}


def database(**spec):
    """Return a swarm whose service db runs on w1, which is the busiest node."""
    world = World(local.service("db", **{"mounts": VOLUME} | spec))
    local.put(world.state, local.service("other", 3, constraints=["node.hostname==w1"]))
    world.settle()
    assert world.running_on("db") == ["w1"]
    return world


def update(world):
    world.update("db")


def crash_often(world):
    for _ in range(8):
        world.hosts["w1"].end(world.processes("db")[0].meta.id, types.TASK_STATE_FAILED)
        world.settle()


def scale_to_zero(world):
    world.set_spec("db", replicas=0)
    world.settle()
    assert world.tasks("db") == []
    world.elect()
    world.set_spec("db", replicas=1)


def update_while_paused(world):
    world.set_node("w1", availability=types.AVAILABILITY_PAUSE)
    update(world)


def update_after_an_upgrade(world):
    snapshot = store.Snapshot.FromString(world.state.freeze()())
    del snapshot.indexes["homes"]
    world.elect(snapshot.SerializeToString())
    update(world)


def crash_before_an_election(world):
    world.hosts["w1"].end(world.processes("db")[0].meta.id, types.TASK_STATE_FAILED)
    world.set_node("w1", state=types.NODE_STATE_UNKNOWN)
    world.settle()
    world.reconnect("w1")


@pytest.mark.parametrize("spec", [{}, {"update": START_FIRST, "max_replicas_per_node": 1}])
@pytest.mark.parametrize(
    "event",
    [
        update,
        crash_often,
        scale_to_zero,
        update_while_paused,
        update_after_an_upgrade,
        crash_before_an_election,
    ],
)
def test_slot_returns_to_its_volume(event, spec):
    world = database(**spec)
    event(world)
    world.settle()
    assert world.running_on("db") == ["w1"]
    assert world.processes("db") != world.starts[:1]


@pytest.mark.parametrize(
    "mount", [{}, {"source": "v-{{.Task.ID}}"}, {"source": "v", "volume_options": {"type": "nfs"}}]
)
def test_other_volumes_hold_no_slot(mount):
    world = World(local.service("db", 0, mounts=[{"type": types.MOUNT_TYPE_VOLUME} | mount]))
    for name in world.hosts:
        local.edit(
            world.state,
            types.Node,
            f"node-{name}",
            lambda n: n.capabilities.features.append("volume drivers"),
        )
    world.set_spec("db", replicas=1)
    world.settle()
    update_while_paused(world)
    world.settle()
    assert [task.node_id for task in world.starts] == ["node-w1", "node-w2"]


@pytest.mark.parametrize("event", [update, crash_often])
def test_waiting_task_cannot_take_the_room_of_a_restarting_slot(event):
    room = {"reservations": {"memory_bytes": 80}}
    world = database(**room)
    local.put(world.state, local.service("big", constraints=["node.hostname==w1"], **room))
    world.settle()
    event(world)
    world.settle()
    assert (world.running_on("db"), world.running_on("big")) == (["w1"], [])
    world.hosts["w1"].end(world.processes("db")[0].meta.id, types.TASK_STATE_FAILED)
    world.settle(waits=False)
    world.set_spec("db", replicas=0)
    world.settle()
    assert world.running_on("big") == ["w1"]


def test_move_is_reported_and_not_undone():
    world = World(
        local.service(
            "db", stateful=False, mounts=[{"type": types.MOUNT_TYPE_VOLUME, "source": "v{{.Task.Slot}}"}]
        )
    )
    world.mark_down("w1")
    world.settle()
    world.reconnect("w1")
    world.hosts["w2"].reboot()
    world.settle()
    assert world.running_on("db") == ["w2"]
    assert world.tasks("db")[-1].left_behind == types.LocalVolumes(node_id="node-w1", names=["v1"])
    (event,) = (each for each in world.state.all(types.Event) if each.action == "data-left-behind")
    assert dict(event.attributes) == {"slot": "1", "volumes": "v1", "node.old": "w1", "node.new": "w2"}
    update(world)
    world.settle()
    assert world.running_on("db") == ["w2"]
    assert not world.tasks("db")[-1].HasField("left_behind")


@pytest.mark.parametrize(("starts", "home"), [(True, "w2"), (False, "w1")])
def test_start_first_update_moves_the_home_only_if_the_new_task_runs(starts, home):
    world = database(update=START_FIRST, stateful=False)
    local.edit(world.state, types.Service, "svc-db", lambda s: s.spec.constraints.append("node.hostname==w2"))
    update(world)
    local.settle(world.state, *world.plans)
    if not starts:
        world.hosts["w2"].end(world.tasks("db")[-1].meta.id, types.TASK_STATE_FAILED)
    world.settle(waits=False)
    local.edit(world.state, types.Service, "svc-db", lambda s: s.spec.ClearField("constraints"))
    update(world)
    world.settle()
    assert world.running_on("db") == [home]


def test_node_that_rejects_the_task_does_not_become_its_home():
    world = database()
    world.mark_down("w1")
    local.settle(world.state, *world.plans)
    world.hosts["w2"].end(world.tasks("db")[-1].meta.id, types.TASK_STATE_REJECTED)
    world.reconnect("w1")
    world.settle()
    assert world.running_on("db") == ["w1"]


@pytest.mark.parametrize("option", [{}, {"stateful": True}])
@pytest.mark.parametrize(
    "change", [{"state": types.NODE_STATE_DOWN}, DRAIN, DRAIN | {"drained_by_force": True}]
)
def test_stateful_slot_waits_until_it_opts_out(change, option):
    world = database(**option)
    world.set_node("w1", **change)
    world.settle()
    assert {task.node_id for task in world.starts} == {"node-w1"}
    assert "waits for node w1" in world.tasks("db")[-1].message
    world.set_spec("db", stateful=False)
    world.settle()
    assert "w2" in world.running_on("db")


def test_stateful_slot_without_local_volumes_leaves_a_drained_node():
    world = database(stateful=True, mounts=[])
    world.set_node("w1", **DRAIN)
    world.settle()
    assert world.running_on("db") == ["w2"]
