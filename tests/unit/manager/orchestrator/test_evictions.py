"""How tasks leave a node that is drained, shuts down or lacks a key, and which nodes get new tasks last."""

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots import updates
from swarmnet.manager.orchestrator import orchestrator

STOP_FIRST, START_FIRST = types.UPDATE_ORDER_STOP_FIRST, types.UPDATE_ORDER_START_FIRST


def on_w1(replicas, order=STOP_FIRST, parallelism=1, workers=2, **spec):
    update = {"order": order, "parallelism": parallelism}
    service = local.service(
        "app", 0, ["net-net"], update=update, **{"constraints": ["node.labels.old!=1"]} | spec
    )
    world = World(local.network("net"), service, workers=workers)
    for availability in types.AVAILABILITY_PAUSE, types.AVAILABILITY_ACTIVE:
        for name in list(world.hosts)[1:]:
            world.set_node(name, availability=availability)
        world.set_spec("app", replicas=replicas)
        world.settle()
    world.now += 100
    return world


def drain(world):
    world.set_node("w1", availability=types.AVAILABILITY_DRAIN)


def relabel(world):
    local.edit(world.state, types.Node, "node-w1", lambda node: node.labels.update(old="1"))


def constrain(world):
    def change(service):
        service.spec.constraints.append("node.hostname!=w1")
        updates.begin(service, world.now)

    local.edit(world.state, types.Service, "svc-app", change)


def shut_down(world):
    world.announce("w1", types.DEPARTURE_SHUTDOWN)


def fence(world, name="w1"):
    local.edit(
        world.state,
        types.KeyScope,
        "net-net",
        lambda scope: scope.epochs[0].skipped.add(nodes=[f"node-{name}"]),
    )


def watch(world, seconds, *, elects=False):
    """Let time pass. Return the fewest serving tasks, and the most wanted ones."""
    serving, wanted = [], []
    for _ in range(seconds):
        local.settle(world.state, *world.plans, now=world.now)
        if elects:
            world.elect()
        states = [each.state for each in world.tasks("app") if each.desired_state == RUNNING]
        serving.append(states.count(RUNNING))
        wanted.append(len(states))
        for name in world.hosts:
            world.work(name)
        world.now += 1
    return min(serving), max(wanted)


@pytest.mark.parametrize("cause", [drain, relabel, constrain, shut_down, fence])
@pytest.mark.parametrize(
    ("replicas", "order", "parallelism", "extremes"),
    [
        (4, STOP_FIRST, 1, (3, 4)),
        (4, STOP_FIRST, 2, (2, 4)),
        (4, STOP_FIRST, 0, (1, 4)),
        (1, STOP_FIRST, 1, (0, 1)),
        (1, START_FIRST, 1, (1, 2)),
        (4, START_FIRST, 2, (4, 6)),
    ],
)
def test_tasks_move_in_the_update_order(cause, replicas, order, parallelism, extremes):
    cause(world := on_w1(replicas, order, parallelism))
    assert watch(world, 20, elects=cause is relabel) == extremes
    assert world.running_on("app") == ["w2"] * replicas
    assert len(world.starts) == 2 * replicas


@pytest.mark.parametrize(
    ("cause", "replicas", "spec", "extremes"),
    [
        (drain, 7, {}, (6, 7)),
        (drain, 8, {}, (6, 8)),
        (drain, 12, {"parallelism": 2}, (9, 12)),
        (drain, 12, {"parallelism": 4}, (8, 12)),
        (drain, 12, {"order": START_FIRST}, (12, 15)),
        (drain, 8, {"stateful": True}, (7, 8)),
        (relabel, 8, {}, (6, 8)),
        (shut_down, 8, {}, (6, 8)),
        (constrain, 8, {}, (7, 8)),
    ],
)
def test_quarter_of_a_stateless_service_moves_at_once(cause, replicas, spec, extremes):
    cause(world := on_w1(replicas, **spec))
    assert watch(world, 30) == extremes
    assert world.running_on("app") == ["w2"] * replicas


def test_drain_tries_a_new_spec_on_no_more_replicas_than_its_update():
    world = on_w1(12)
    world.hosts["w2"].starts_as = types.TASK_STATE_PREPARING
    world.update("app")
    drain(world)
    assert watch(world, 5) == (11, 12)


@pytest.mark.parametrize("cause", [drain, constrain])
def test_last_task_stays_even_if_it_has_just_started(cause):
    world = on_w1(2, parallelism=0)
    world.now = max(each.started_at.ToNanoseconds() for each in world.tasks("app")) / 1e9
    cause(world)
    assert watch(world, 20) == (1, 2)
    assert world.running_on("app") == ["w2", "w2"]


@pytest.mark.parametrize("cause", [drain, constrain])
def test_pace_holds_if_a_service_takes_many_passes(cause, monkeypatch):
    monkeypatch.setattr(orchestrator, "_MAX_EXAMINED", 2)
    monkeypatch.setattr(orchestrator, "_MAX_CHANGED", 2)
    cause(world := on_w1(7, parallelism=3))
    assert watch(world, 15, elects=True) == (4, 7)
    assert world.running_on("app") == ["w2"] * 7


def test_drain_after_a_rollback_follows_the_update_order():
    world = on_w1(1, START_FIRST)
    rolled_back = types.UpdateStatus(state=types.UPDATE_STATE_ROLLBACK_COMPLETED)
    local.edit(world.state, types.Service, "svc-app", lambda each: each.update_status.CopyFrom(rolled_back))
    drain(world)
    assert watch(world, 10) == (1, 2)


@pytest.mark.parametrize("order", [STOP_FIRST, START_FIRST])
@pytest.mark.parametrize(
    ("state", "limit_s"), [(types.TASK_STATE_FAILED, 30), (types.TASK_STATE_PREPARING, 300)]
)
def test_drain_ends_in_bounded_time_if_replacements_never_run(order, state, limit_s):
    drain(world := on_w1(5, order))
    world.hosts["w2"].starts_as = state
    assert watch(world, limit_s - 1)[0] >= 4
    assert watch(world, limit_s)[0] >= 1
    watch(world, 10)
    assert "w1" not in world.running_on("app")


def test_drain_waits_for_a_slow_health_check():
    drain(world := on_w1(2, health={"start_period": {"seconds": 600}}))
    world.hosts["w2"].starts_as = types.TASK_STATE_PREPARING
    assert watch(world, 700)[0] == 1
    world.hosts["w2"].starts_as = RUNNING
    assert watch(world, 10)[0] == 1
    assert world.running_on("app") == ["w2", "w2"]


@pytest.mark.parametrize(
    "spec",
    [
        {"constraints": ["node.hostname==w1"]},
        {"stateful": True, "parallelism": 0, "mounts": [{"source": "v{{.Task.Slot}}"}]},
    ],
)
def test_drain_does_not_wait_if_no_node_could_take_over(spec):
    drain(world := on_w1(3, **spec))
    world.settle(waits=False)
    assert world.running_on("app") == []


@pytest.mark.parametrize("returns", [True, False])
def test_drain_waits_briefly_for_a_node_that_is_away(returns):
    drain(world := on_w1(2))
    world.mark_down("w2")
    assert watch(world, 20)[0] == 2
    if returns:
        world.reconnect("w2")
    assert watch(world, 12)[0] == returns
    assert world.running_on("app") == ["w2", "w2"] * returns


def test_ending_a_drain_keeps_the_tasks_that_have_not_moved():
    drain(world := on_w1(2, START_FIRST))
    world.hosts["w2"].starts_as = types.TASK_STATE_PREPARING
    watch(world, 5)
    world.set_node("w1", availability=types.AVAILABILITY_ACTIVE)
    world.settle()
    assert world.processes("app") == world.starts[:2]


@pytest.mark.parametrize("order", [STOP_FIRST, START_FIRST])
def test_drain_does_not_continue_a_paused_update(order):
    def pause(service):
        service.previous_spec.CopyFrom(service.spec)
        service.spec.image = "broken"
        service.spec_version += 1
        service.update_status.state = types.UPDATE_STATE_PAUSED

    drain(world := on_w1(2, order))
    local.edit(world.state, types.Service, "svc-app", pause)
    assert watch(world, 20)[0] >= 1
    assert [(each.node_id, each.spec.image) for each in world.processes("app")] == [("node-w2", "host")] * 2


def test_force_ends_a_drain_at_once():
    drain(world := on_w1(3, START_FIRST))
    watch(world, 1)
    world.set_node("w1", drained_by_force=True)
    world.settle(waits=False)
    assert world.running_on("app") == ["w2"] * 3


@pytest.mark.parametrize("cause", [shut_down, fence])
@pytest.mark.parametrize(
    "spec", [{"mounts": VOLUME}, {"stateful": True}, {"constraints": ["node.hostname==w1"]}]
)
def test_irreplaceable_task_stays_where_it_may(cause, spec):
    cause(world := on_w1(1, **spec))
    world.settle()
    assert [(each.desired_state, each.eviction) for each in world.tasks("app")] == [(RUNNING, 0)]


def test_fenced_task_moves_once_another_node_has_the_key():
    fence(world := on_w1(1))
    fence(world, "w2")
    world.settle()
    assert len(world.starts) == 1
    local.edit(world.state, types.KeyScope, "net-net", lambda scope: scope.epochs[0].skipped.pop())
    watch(world, 1)
    # A node without tasks is no longer listed, although its fault remains.
    local.edit(world.state, types.KeyScope, "net-net", lambda scope: scope.epochs[0].skipped.pop())
    world.settle()
    assert world.running_on("app") == ["w2"]


def test_slot_with_a_volume_waits_for_its_rebooting_host():
    shut_down(world := on_w1(1, mounts=VOLUME))
    world.update("app")
    world.settle()
    world.reconnect("w1")
    world.settle()
    assert [each.node_id for each in world.starts] == ["node-w1"] * 2


def block(world, paths, transport=types.TRANSPORT_ESP):
    for name, peer in paths:
        condition = {
            "kind": types.CONDITION_KIND_BLOCKED,
            "peer_node_id": f"node-{peer}",
            "transport": transport,
        }
        local.edit(
            world.state,
            types.Node,
            f"node-{name}",
            lambda node, new=condition: node.capabilities.conditions.add(**new),
        )


@pytest.mark.parametrize(
    "impair",
    [
        fence,
        lambda world: block(world, [("w1", "w2"), ("w1", "w3")]),
        lambda world: block(world, [("w2", "w1"), ("w3", "w1")]),
        lambda world: world.announce("w1", types.DEPARTURE_RESTART),
    ],
    ids=["no key", "hears nobody", "nobody hears it", "restarting"],
)
def test_impaired_node_gets_tasks_only_if_no_other_fits(impair):
    impair(world := on_w1(0, workers=3, max_replicas_per_node=2))
    for replicas, nodes in (2, "w2 w3"), (4, "w2 w2 w3 w3"), (5, "w1 w2 w2 w3 w3"):
        world.set_spec("app", replicas=replicas)
        world.settle()
        assert world.running_on("app") == nodes.split()


def test_blocked_vxlan_does_not_affect_an_encrypted_network():
    block(world := on_w1(0, workers=3), [("w1", "w2"), ("w1", "w3")], types.TRANSPORT_VXLAN)
    world.set_spec("app", replicas=3)
    world.settle()
    assert world.running_on("app") == ["w1", "w2", "w3"]
