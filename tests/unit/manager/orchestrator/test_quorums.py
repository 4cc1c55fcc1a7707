"""Drains and updates keep a stateful service's quorum, and a drain stops stateful tasks last."""

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types

DRAIN, ACTIVE = types.AVAILABILITY_DRAIN, types.AVAILABILITY_ACTIVE
both_modes = pytest.mark.parametrize("is_global", [False, True])


def members(is_global=False, parallelism=1, workers=3):
    mode = {"mode": types.SERVICE_MODE_GLOBAL} if is_global else {}
    spec = {
        "stateful": True,
        "mounts": [{"source": "v{{.Task.Slot}}"}],
        "update": {"parallelism": parallelism},
    }
    return World(local.service("kv", 0 if is_global else 3, **spec, **mode), workers=workers)


def drain(world, *names):
    for name in names:
        world.set_node(name, availability=DRAIN)
    world.settle()


def waits(world, name="kv"):
    return [e.eviction_wait for e in world.tasks(name) if e.desired_state == RUNNING and e.eviction_wait]


def pass_time(world, seconds):
    for _ in range(seconds):
        world.settle(waits=False)
        world.now += 1


@both_modes
@pytest.mark.parametrize("lose", [drain, World.mark_down])
def test_drain_waits_until_the_absent_member_is_back(is_global, lose):
    lose(world := members(is_global), "w1")
    drain(world, "w2")
    world.now += 86400
    world.elect()
    world.settle()
    assert "w2" in world.running_on("kv")
    assert waits(world) == [f"{'kv on w1' if is_global else 'kv.1'} is down, and --update-parallelism is 1"]
    world.reconnect("w1")
    drain(world)
    world.set_node("w1", availability=ACTIVE)
    world.settle()
    assert (world.running_on("kv"), waits(world)) == (["w1", "w3"], [])


@both_modes
@pytest.mark.parametrize(("parallelism", "left"), [(1, 2), (2, 1), (0, 0)])
def test_simultaneous_drains_share_the_budget(is_global, parallelism, left):
    drain(world := members(is_global, parallelism), "w1", "w2", "w3")
    assert len(world.running_on("kv")) == len(waits(world)) == left


def pairs(parallelism=1, **spec):
    """Return a world with two of four stateful replicas on each of w1 and w2."""
    spec = {"mounts": [{"source": "v{{.Task.Slot}}"}]} | spec
    world = World(
        local.service("kv", 4, stateful=True, update={"parallelism": parallelism}, **spec), workers=2
    )
    world.now += 100
    return world


def test_members_on_a_drained_host_go_down_together():
    drain(world := pairs(), "w1")
    assert (world.running_on("kv"), waits(world)) == (["w2", "w2"], [])


def test_drain_does_not_wait_for_a_member_that_was_still_starting_there():
    world = pairs()
    world.hosts["w1"].end(world.processes("kv")[0].meta.id, types.TASK_STATE_FAILED)
    world.settle(waits=False)
    drain(world, "w1")
    assert world.running_on("kv") == ["w2", "w2"]


@pytest.mark.parametrize("parallelism", [1, 2])
def test_members_on_one_host_wait_together_for_another_host(parallelism):
    drain(world := pairs(parallelism), "w1", "w2")
    assert len(waits(world)) == 2
    assert world.running_on("kv") == ["w2", "w2"]
    world.set_node("w1", availability=ACTIVE)
    world.settle()
    assert world.running_on("kv") == ["w1", "w1"]


def test_members_on_one_host_wait_for_a_worker_that_does_not_answer():
    world = pairs()
    world.hosts["w2"].is_connected = False
    world.set_node("w1", availability=DRAIN)
    world.settle(waits=False)
    assert len(world.running_on("kv")) == 4


def test_members_that_can_move_leave_one_host_in_turn_and_within_the_time_limit():
    world = pairs(mounts=[])
    world.hosts["w2"].starts_as = types.TASK_STATE_PREPARING
    world.set_node("w1", availability=DRAIN)
    pass_time(world, 299)
    assert world.running_on("kv").count("w1") == 1
    pass_time(world, 3)
    assert "w1" not in world.running_on("kv")


def test_changed_label_stops_no_more_members_of_one_host_than_the_quorum_allows():
    world = pairs(constraints=["node.labels.retired!=yes"])
    local.edit(world.state, types.Node, "node-w1", lambda node: node.labels.update(retired="yes"))
    world.settle()
    assert world.running_on("kv") == ["w1", "w2", "w2"]


@both_modes
@pytest.mark.parametrize(
    ("end", "left"),
    [
        (lambda world: world.set_node("w2", drained_by_force=True), ["w3"]),
        (lambda world: world.announce("w2", types.DEPARTURE_SHUTDOWN), ["w3"]),
        (lambda world: world.set_node("w2", availability=ACTIVE), ["w2", "w3"]),
    ],
    ids=["force", "shutdown", "activation"],
)
def test_operator_ends_the_wait(is_global, end, left):
    drain(world := members(is_global), "w1", "w2")
    end(world)
    world.settle()
    assert (world.running_on("kv"), waits(world), len(world.starts)) == (left, [], 3)


@both_modes
def test_held_member_survives_its_nodes_silence(is_global):
    drain(world := members(is_global), "w1", "w2")
    for change in world.mark_down, world.reconnect:
        change("w2")
        world.settle()
    assert world.running_on("kv") == ["w2", "w3"]


@both_modes
@pytest.mark.parametrize("lose", [drain, World.mark_down])
def test_update_stops_no_member_while_another_is_down(is_global, lose):
    lose(world := members(is_global), "w3")
    world.settle()
    world.update("kv")
    world.settle()
    assert world.processes("kv")[:2] == world.starts[:2]
    assert "3 is down" in world.state.get(types.Service, "svc-kv").update_status.postponed
    world.reconnect("w3")
    world.set_node("w3", availability=ACTIVE)
    world.settle()
    assert [each.spec_version for each in world.processes("kv")] == [2] * 3


@both_modes
@pytest.mark.parametrize(("parallelism", "kept"), [(1, 3), (2, 2)])
@pytest.mark.parametrize("is_update", [False, True])
def test_member_counts_as_down_before_its_node_does(is_global, parallelism, kept, is_update):
    world = members(is_global, parallelism)
    world.now += 100
    world.hosts["w3"].is_connected = False
    for name in ("w1", "w2"):
        world.set_node(name, availability=ACTIVE if is_update else DRAIN)
    if is_update:
        world.update("kv")
    world.settle(waits=False)

    def originals():
        return sum(each in world.starts[:3] for each in world.processes("kv"))

    assert originals() == kept
    if parallelism == 1:
        said = [*waits(world), world.state.get(types.Service, "svc-kv").update_status.postponed]
        assert said[0].endswith("3 may be down, as its worker does not answer")
    world.hosts["w3"].is_connected = True
    world.settle()
    assert originals() == (0 if is_update else 3 - parallelism)


def test_returning_member_is_not_advised_to_leave_its_data():
    drain(world := members(), "w1")
    world.set_node("w1", availability=ACTIVE)
    for plan in world.plans:
        local.commit(world.state, lambda t, plan=plan: plan(t, world.now), world.now)
        assert not any("--stateful=false" in each.message for each in world.tasks("kv"))


def database_and_client(**client):
    """Start to drain w1, which runs both. Return the world and the other host."""
    world = World(local.service("db", stateful=True, mounts=VOLUME), workers=2)
    world.set_node("w2", availability=types.AVAILABILITY_PAUSE)
    local.put(world.state, local.service("app", restart={"delay": {"seconds": 10}}, **client))
    world.settle()
    assert world.running_on("db") == world.running_on("app") == ["w1"]
    world.now += 100
    world.set_node("w2", availability=ACTIVE)
    world.set_node("w1", availability=DRAIN)
    return world, world.hosts["w2"]


@pytest.mark.parametrize("is_updated", [False, True])
def test_database_stops_once_its_client_runs_elsewhere(is_updated):
    world, other = database_and_client()
    if is_updated:
        world.update("db")
    other.starts_as = types.TASK_STATE_PREPARING
    pass_time(world, 100)
    assert waits(world, "db") == ["service app is still starting on another node"]
    other.starts_as = RUNNING
    pass_time(world, 4)
    assert world.running_on("db")
    pass_time(world, 3)
    assert not world.running_on("db")


@pytest.mark.parametrize(
    ("state", "limit_s"), [(types.TASK_STATE_FAILED, 30), (types.TASK_STATE_PREPARING, 300)]
)
def test_client_that_never_starts_delays_the_database_only_for_a_while(state, limit_s):
    world, other = database_and_client()
    other.starts_as = state
    pass_time(world, limit_s - 1)
    assert world.running_on("db")
    pass_time(world, 3)
    assert not world.running_on("db")


def test_database_does_not_wait_for_a_client_that_fits_nowhere():
    world, _ = database_and_client(constraints=["node.hostname==w1"])
    world.settle(waits=False)
    assert not world.running_on("db")
