"""Updates and drains beside a restarting worker, whose load balancers follow no change."""

import pytest
from tests.sim.slot_world import World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.evictions import START_S
from swarmnet.core.orchestrator.slots.nodes import is_restart_awaited, is_restarting

REASON = "the worker of node w3 is restarting"
IN_TURN = {"parallelism": 1}


def beside_a_client(networks=("net-net",), **spec):
    """Return a swarm with two replicas of `app` on w1, and a task of network `net` on w3."""
    spec = {"update": IN_TURN, "rollback": IN_TURN, "constraints": ["node.hostname!=w3"]} | spec
    client = local.service("client", 1, ["net-net"], constraints=["node.hostname==w3"])
    other = local.network("other", "10.0.2.0/24", 2)
    world = World(local.network("net"), other, client, local.service("app", 0, networks, **spec))
    world.set_node("w2", availability=types.AVAILABILITY_PAUSE)
    world.set_spec("app", replicas=2)
    world.settle()
    world.set_node("w2", availability=types.AVAILABILITY_ACTIVE)
    world.now += 1000
    world.first_tasks = {each.meta.id for each in world.processes("app")}
    return world


def restart(world):
    world.announce("w3", types.DEPARTURE_RESTART)
    world.hosts["w3"].is_connected = False


def kept_after(world, seconds):
    """Let time pass. Return how many of the first tasks still run."""
    world.settle(waits=False)
    world.now += seconds
    world.settle(waits=False)
    return len(world.first_tasks & {each.meta.id for each in world.processes("app")})


def status(world):
    return world.state.get(types.Service, "svc-app").update_status


def update(world):
    world.update("app")


def leave_the_network(world):
    world.update("app", networks=[])


def drain(world):
    world.set_node("w1", availability=types.AVAILABILITY_DRAIN)


def excuse(world, name):
    world.excuse(name, "w2")


@pytest.mark.parametrize(
    ("fields", "restarts", "is_awaited"),
    [
        ({"state": types.NODE_STATE_READY}, True, True),
        ({"state": types.NODE_STATE_UNKNOWN}, True, True),
        ({"state": types.NODE_STATE_UNKNOWN, "absence": types.ABSENCE_EXCUSED}, True, False),
        ({"state": types.NODE_STATE_UNKNOWN, "stranded": True}, True, False),
        ({"state": types.NODE_STATE_DOWN}, False, False),
    ],
)
def test_restart_is_awaited_only_until_its_time_limit(fields, restarts, is_awaited):
    node = types.Node(role=types.ROLE_WORKER, capabilities={"departure": types.DEPARTURE_RESTART}, **fields)
    assert (is_restarting(node), is_restart_awaited(node)) == (restarts, is_awaited)


@pytest.mark.parametrize("end", [World.reconnect, World.mark_down, excuse])
@pytest.mark.parametrize(
    ("work", "spec", "reason"),
    [
        (update, {}, REASON),
        (update, {"update": {"order": types.UPDATE_ORDER_START_FIRST}}, REASON),
        (update, {"stateful": True}, REASON),
        (leave_the_network, {}, REASON),
        (drain, {}, ""),
    ],
)
def test_work_waits_until_the_worker_is_back_or_overdue(work, spec, reason, end):
    restart(world := beside_a_client(**spec))
    work(world)
    assert (kept_after(world, 100), status(world).postponed) == (2, reason)
    end(world, "w3")
    assert (kept_after(world, 2), status(world).postponed) == (0, "")


@pytest.mark.parametrize("work", [update, drain])
@pytest.mark.parametrize("order", [types.UPDATE_ORDER_STOP_FIRST, types.UPDATE_ORDER_START_FIRST])
def test_each_step_waits_for_a_bounded_time_also_under_a_new_leader(work, order):
    restart(world := beside_a_client(update=IN_TURN | {"order": order}))
    work(world)
    assert kept_after(world, START_S - 1) == 2
    world.elect()
    assert [kept_after(world, each) for each in (1, START_S - 1, 1)] == [1, 1, 0]


def test_update_delay_does_not_use_up_the_wait():
    update(world := beside_a_client(update=IN_TURN | {"delay": {"seconds": 3600}}))
    assert kept_after(world, 3599) == 1
    restart(world)
    assert [kept_after(world, each) for each in (START_S, 1)] == [1, 0]


@pytest.mark.parametrize("work", [update, drain])
@pytest.mark.parametrize("networks", [[], ["net-other"]])
def test_service_that_shares_no_network_with_the_worker_does_not_wait(work, networks):
    restart(world := beside_a_client(networks))
    work(world)
    assert kept_after(world, 2) == 0


@pytest.mark.parametrize(
    "work",
    [
        lambda world: world.set_spec("app", replicas=0),
        lambda world: local.commit(world.state, lambda t: t.remove(t.get(types.Service, "svc-app"))),
        lambda world: world.set_node("w1", availability=types.AVAILABILITY_DRAIN, drained_by_force=True),
        lambda world: world.announce("w1", types.DEPARTURE_SHUTDOWN),
    ],
    ids=["scale to 0", "removal", "forced drain", "shutdown"],
)
def test_urgent_work_does_not_wait(work):
    restart(world := beside_a_client())
    work(world)
    assert kept_after(world, 2) == 0


def test_slot_that_is_down_is_updated_while_the_others_wait():
    restart(world := beside_a_client(update={"parallelism": 0}))
    world.hosts["w1"].end(min(world.first_tasks), types.TASK_STATE_FAILED)
    world.settle(waits=False)
    update(world)
    assert (kept_after(world, 0), status(world).postponed) == (1, REASON)
    assert sorted(each.spec_version for each in world.processes("app")) == [1, 2]


def test_failed_update_is_rolled_back_at_once():
    update(world := beside_a_client(update=IN_TURN | {"failure_action": types.FAILURE_ACTION_ROLLBACK}))
    assert kept_after(world, 0) == 1
    restart(world)
    new = world.starts[-1]
    world.hosts[new.node_id.removeprefix("node-")].end(new.meta.id, types.TASK_STATE_FAILED)
    assert (kept_after(world, 0), len(world.processes("app"))) == (1, 2)
    assert (kept_after(world, 6), status(world).state) == (1, types.UPDATE_STATE_ROLLBACK_COMPLETED)
