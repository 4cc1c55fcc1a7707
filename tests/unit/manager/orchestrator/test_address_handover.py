"""How a fixed address passes from task to task."""

import pytest
from tests.sim.slot_world import World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.endpoints import number_of

FIXED = "10.0.1.2/24"


def fixed(name, **spec):
    return local.service(
        name, 1, ["net-net"], addresses=[{"network": "net-net", "address": "10.0.1.2"}], **spec
    )


@pytest.fixture
def world():
    return World(local.network("net"), fixed("db"))


def addresses(tasks):
    return [each.attachments[0].address for each in tasks]


def test_address_survives_an_update_a_drain_a_new_leader_and_zero_replicas(world):
    world.update("db")
    world.settle()
    world.set_node(*world.running_on("db"), availability=types.AVAILABILITY_DRAIN)
    world.settle()
    world.set_spec("db", replicas=0)
    world.settle()
    world.elect()
    local.put(world.state, local.service("crowd", 254, ["net-net"]))
    world.settle()
    world.set_spec("db", replicas=1)
    world.settle()
    assert [t.spec.name for t in world.starts if addresses([t]) == [FIXED]] == ["db"] * 4


def test_silent_task_is_replaced_only_once_its_node_is_down(world):
    world.excuse("w1", "w3")
    world.settle()
    assert len(world.tasks("db")) == 1
    world.mark_down("w1")
    world.settle()
    world.reconnect("w1")
    world.settle()
    old, new = world.starts
    assert (world.processes("db"), addresses([new])) == ([new], [FIXED])
    assert number_of(new.attachments[0].signature) > number_of(old.attachments[0].signature)


@pytest.mark.parametrize("end", [World.reconnect, World.mark_down])
def test_new_service_waits_for_the_task_of_a_removed_one(world, end):
    world.hosts["w1"].is_connected = False
    local.remove(world.state, types.Service, "svc-db")
    local.put(world.state, fixed("next"))
    world.settle()
    assert "waits until the previous task" in world.tasks("next")[0].message
    end(world, "w1")
    world.settle()
    assert addresses(world.processes("next")) == [FIXED]


def test_task_waits_for_another_slot_that_has_its_address():
    world = World(local.network("net"), local.service("db", 2, ["net-net"]))
    (taken,) = addresses(world.hosts["w2"].processes.values())
    world.hosts["w2"].is_connected = False
    world.set_spec("db", replicas=1)
    world.update("db")
    local.edit(
        world.state,
        types.Service,
        "svc-db",
        lambda s: s.spec.addresses.add(network="net-net", address=taken[:-3]),
    )
    world.settle()
    assert world.running_on("db") == ["w2"]
    world.reconnect("w2")
    world.settle()
    assert addresses(world.processes("db")) == [taken]


def test_automatic_rollback_restores_the_address():
    world = World(
        local.network("net"), fixed("db", update={"failure_action": types.FAILURE_ACTION_ROLLBACK}), workers=1
    )
    world.update("db")
    local.edit(
        world.state, types.Service, "svc-db", lambda s: setattr(s.spec.addresses[0], "address", "10.0.1.9")
    )
    world.settle(waits=False)
    world.hosts["w1"].end(world.starts[-1].meta.id, types.TASK_STATE_FAILED)
    world.settle()
    assert addresses(world.starts) == [FIXED, "10.0.1.9/24", FIXED]
