"""A stop-first task serves until its successor has a node and its image, and the two never run together."""

import pytest
from tests.sim.slot_world import RUNNING, VOLUME, World
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.manager.orchestrator.test_quorums import pass_time

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.orchestrator.preparation import FAILED, READY, REQUESTED, promised_node
from swarmnet.core.orchestrator.slots import updates
from swarmnet.manager.dispatcher.assignment import Assignments

OLD, NEW = ({"image": "app", "image_digest": f"sha256:{number}"} for number in (1, 2))
DRAIN = types.AVAILABILITY_DRAIN
GLOBAL = {"mode": types.SERVICE_MODE_GLOBAL}
GELF = {"log_driver": {"name": "gelf"}}


def memory(amount):
    return {"reservations": {"memory_bytes": amount}}


def port(number):
    return {"endpoint": {"ports": [{"mode": types.PUBLISH_MODE_HOST, "published": number, "target": 80}]}}


def service(name="web", replicas=1, **spec):
    return local.service(name, replicas, **OLD | {"update": {"parallelism": 1}} | spec)


def swarm(replicas=1, *others, workers=2, **spec):
    world = World(service("web", replicas, **spec), *others, workers=workers)
    world.now += 100
    return world


def pulls(world, state):
    for host in world.hosts.values():
        host.prepares_to = state
    world.settle(waits=False)


def begin_slow_update(world, **spec):
    pulls(world, REQUESTED)
    world.update("web", **NEW | spec)
    world.settle(waits=False)


def versions(world, name="web"):
    return sorted(task.spec_version for task in world.processes(name))


def successors(world, name="web"):
    return [task for task in world.tasks(name) if task.state < types.TASK_STATE_ASSIGNED]


def status(world, name="web"):
    return world.state.get(types.Service, f"svc-{name}").update_status


def is_updated(world, name="web"):
    return set(versions(world, name)) == {2} and status(world, name).state == types.UPDATE_STATE_COMPLETED


@pytest.mark.parametrize("spec", [{}, {"stateful": True, "mounts": VOLUME}, port(80), memory(100), GLOBAL])
def test_old_task_serves_until_the_image_is_ready_even_under_a_new_leader(spec):
    begin_slow_update(world := swarm(workers=1, **spec))
    world.now += 86400
    world.elect()
    world.settle()
    assert versions(world) == [1]
    assert [task.message for task in successors(world)] == ["waits until node w1 has its image"]
    world.hosts["w1"].prepares_to = READY
    world.work("w1")
    local.settle(world.state, *world.plans, now=world.now)
    assert [task.desired_state for task in world.tasks("web")] == [types.TASK_STATE_SHUTDOWN, RUNNING]
    assert successors(world), "it gets its node only after the old task's end"
    world.settle()
    assert is_updated(world)


@pytest.mark.parametrize("spec", [{"image": "host", "image_digest": ""}, {"env": ["A=1"]}])
def test_no_worker_is_asked_if_there_is_nothing_to_fetch(spec):
    pulls(world := swarm(**memory(10)), REQUESTED)
    world.update("web", **spec)
    world.settle()
    assert is_updated(world)


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (memory(101), "insufficient resources on 2 nodes"),
        (GELF, "2 nodes would run it as a process, and no log driver 'gelf'"),
        ({"image": "absent", "image_digest": ""}, 'image "absent" not on 2 nodes'),
    ],
)
@pytest.mark.parametrize("way_out", ["rollback", "update"])
def test_old_task_serves_while_its_successor_fits_nowhere(spec, reason, way_out):
    (world := swarm(2)).update("web", **spec)
    world.settle()
    assert world.processes("web") == world.starts
    assert status(world).postponed.startswith("the new task of web.1 cannot start: no suitable node")
    assert reason in status(world).postponed
    if way_out == "rollback":
        local.edit(
            world.state, types.Service, "svc-web", lambda found: updates.roll_back(found, world.now, "")
        )
    else:
        world.update("web", **NEW, **memory(1), log_driver={})
    world.settle()
    assert [task.spec_version for task in world.tasks("web") if task.state <= RUNNING] == [3, 3]
    assert (len(world.processes("web")), status(world).postponed) == (2, "")
    assert len(world.starts) == (2 if way_out == "rollback" else 4)


def test_update_continues_on_the_node_that_gets_an_engine():
    (world := swarm()).update("web", **GELF)
    world.settle()
    local.edit(world.state, types.Node, "node-w2", lambda node: node.capabilities.executors.append("docker"))
    world.settle()
    assert (is_updated(world), world.running_on("web")) == (True, ["w2"])


@pytest.mark.parametrize(("constraints", "is_hopeless"), [([], False), (["node.hostname==w1"], True)])
def test_successor_lacks_an_engine_only_if_no_allowed_worker_has_one(constraints, is_hopeless):
    world = swarm()
    local.edit(world.state, types.Node, "node-w2", lambda node: node.capabilities.executors.append("docker"))
    world.set_node("w2", availability=types.AVAILABILITY_DRAIN)
    world.update("web", **GELF, constraints=constraints)
    world.settle()
    assert [task.lacks_engine for task in successors(world)] == [is_hopeless]


def test_old_task_serves_while_no_node_has_all_its_successors_volumes():
    mounts = {name: {"type": types.MOUNT_TYPE_VOLUME, "source": name, "target": f"/{name}"} for name in "ab"}
    world = swarm(
        1, *(local.service(name, stateful=True, mounts=[mounts[name]]) for name in mounts), workers=3
    )
    assert world.running_on("a") != world.running_on("b")
    world.update("web", mounts=[mount | {"read_only": True} for mount in mounts.values()])
    world.settle()
    assert versions(world) == [1]
    assert "no node has all its volumes" in status(world).postponed


def test_task_that_violates_its_new_constraints_stops_first():
    begin_slow_update(world := swarm(), constraints=["node.hostname==nowhere"])
    assert versions(world) == []


@pytest.mark.parametrize("is_own", [True, False])
def test_full_network_stops_the_old_task_only_if_that_frees_an_address(is_own):
    spec = {"networks": ["net-small"], "endpoint": {"mode": types.ENDPOINT_MODE_DNSRR}}
    others = local.network("small", "10.0.1.0/29"), local.service("filler", 0, **spec)
    world = swarm(1, *others, **spec | {"networks": spec["networks"] * is_own})
    world.set_spec("filler", replicas=5 - is_own)
    world.settle()
    world.update("web", **NEW, **spec)
    world.settle()
    assert versions(world) == [2 if is_own else 1]
    assert bool(status(world).postponed) != is_own


@pytest.mark.parametrize("mode", [{}, GLOBAL])
@pytest.mark.parametrize("also", [{}, GELF])
def test_services_swap_their_host_ports_unless_one_could_not_start(mode, also):
    world = swarm(1, service("api", **port(81), **mode), workers=1, **port(80), **mode)
    world.update("web", **port(81))
    world.settle()
    assert versions(world) == [1]
    world.update("api", **port(80), **also)
    world.settle()
    assert versions(world) == versions(world, "api") == [1 if also else 2]


def test_room_is_promised_only_once():
    begin_slow_update(world := swarm(2, workers=1, update={"parallelism": 2}, **memory(30)), **memory(60))
    assert [promised_node(task) for task in successors(world)] == ["node-w1", ""]
    local.put(world.state, local.service("late", **memory(11)), local.service("small", **memory(10)))
    pulls(world, READY)
    assert (versions(world), versions(world, "late"), versions(world, "small")) == ([1, 2], [], [1])


def test_simultaneous_successors_stay_with_their_data_on_a_full_node():
    world = swarm(
        2, update={"parallelism": 2}, mounts=VOLUME, constraints=["node.hostname==w1"], **memory(50)
    )
    world.update("web", **NEW, constraints=[])
    world.settle()
    assert (is_updated(world), world.running_on("web")) == (True, ["w1", "w1"])


@pytest.mark.parametrize("parallelism", [1, 2, 0])
def test_update_spreads_the_tasks(parallelism):
    world = swarm(6, workers=3, update={"parallelism": parallelism}, constraints=["node.hostname==w1"])
    world.update("web", **NEW, constraints=[])
    world.settle()
    assert world.running_on("web") == ["w1", "w1", "w2", "w2", "w3", "w3"]


@pytest.mark.parametrize(
    ("action", "state"),
    [
        (types.FAILURE_ACTION_PAUSE, types.UPDATE_STATE_PAUSED),
        (types.FAILURE_ACTION_ROLLBACK, types.UPDATE_STATE_ROLLBACK_COMPLETED),
    ],
)
def test_failed_pull_takes_the_failure_action_with_the_old_tasks_up(action, state):
    begin_slow_update(world := swarm(2, update={"parallelism": 2, "failure_action": action}))
    world.hosts["w1"].prepares_to = FAILED
    world.settle()
    pulls(world, READY)
    assert (status(world).state, world.processes("web"), successors(world)) == (state, world.starts, [])
    assert [task.node_id for task in world.tasks("web") if task.state == types.TASK_STATE_REJECTED] == [
        "node-w1"
    ]


def test_update_that_continues_after_failed_pulls_still_stops_one_member_at_a_time():
    policy = {"parallelism": 1, "failure_action": types.FAILURE_ACTION_CONTINUE}
    pulls(world := swarm(3, workers=3, stateful=True, update=policy), FAILED)
    world.update("web", **NEW)
    pass_time(world, 30)
    assert (status(world).state, versions(world)) == (types.UPDATE_STATE_COMPLETED, [1, 1, 1])
    for host in world.hosts.values():
        host.prepares_to = REQUESTED
    pass_time(world, 10)
    pulls(world, READY)
    assert versions(world) == [1, 1, 2]
    world.settle()
    assert versions(world) == [2, 2, 2]


def test_failed_preparations_do_not_hide_that_a_stateful_task_may_still_run():
    policy = {"failure_action": types.FAILURE_ACTION_CONTINUE}
    pulls(world := swarm(stateful=True, update=policy), FAILED)
    world.update("web", **NEW)
    pass_time(world, 60)
    world.hosts["w1"].is_connected = False
    world.set_node("w1", availability=DRAIN, drained_by_force=True)
    pulls(world, READY)
    pass_time(world, 60)
    assert world.running_on("web") == ["w1"]


@pytest.mark.parametrize(
    "lose",
    [
        World.mark_down,
        lambda world, name: world.set_node(name, availability=DRAIN),
        lambda world, name: world.set_node(name, availability=types.AVAILABILITY_PAUSE),
        lambda world, name: world.set_fault(name, "its disk is full"),
        lambda world, name: setattr(world.hosts[name], "is_sick", True) or world.work(name),
    ],
    ids=["down", "drained", "paused", "sick", "sick, but not reported yet"],
)
def test_another_node_prepares_if_the_first_drops_out(lose):
    world = swarm(1, local.service("busy", 2, constraints=["node.hostname==w2"]), workers=3)
    local.put(world.state, local.service("busier", 3, constraints=["node.hostname==w1"]))
    world.settle()
    assert world.running_on("web") == ["w1"]
    begin_slow_update(world)
    assert [promised_node(task) for task in successors(world)] == ["node-w3"]
    lose(world, "w3")
    world.settle(waits=False)
    pass_time(world, 2)
    assert (versions(world), [promised_node(task) for task in successors(world)]) == ([1], ["node-w2"])
    world.set_node("w3", availability=types.AVAILABILITY_ACTIVE)
    pulls(world, READY)
    world.settle()
    assert (is_updated(world), world.running_on("web")) == (True, ["w2"])


@pytest.mark.parametrize("is_silent", [False, True])
def test_slot_that_loses_its_old_task_waits_for_no_preparation(is_silent):
    begin_slow_update(world := swarm(restart={"delay": {"seconds": 60}}))
    if is_silent:
        world.mark_down("w1")
    else:
        world.hosts["w1"].end(world.starts[0].meta.id, types.TASK_STATE_FAILED)
    world.settle(waits=False)
    assert 2 in versions(world)


def test_global_update_skips_a_node_that_is_paused_while_it_prepares():
    begin_slow_update(world := swarm(**GLOBAL))
    world.set_node("w1", availability=types.AVAILABILITY_PAUSE)
    pulls(world, READY)
    world.settle()
    assert (versions(world), successors(world)) == ([1, 2], [])
    assert status(world).state == types.UPDATE_STATE_COMPLETED


def test_prepared_member_stops_only_while_the_quorum_holds():
    begin_slow_update(world := swarm(3, workers=3, stateful=True))
    world.mark_down("w3")
    pulls(world, READY)
    world.settle()
    assert world.processes("web") == world.starts
    assert status(world).postponed == "web.3 is down, and --update-parallelism is 1"
    world.reconnect("w3")
    world.settle()
    assert is_updated(world)


def test_prepared_member_lets_one_that_is_down_go_first():
    begin_slow_update(world := swarm(3, stateful=True, restart={"condition": types.RESTART_CONDITION_NONE}))
    world.hosts["w2"].end(next(iter(world.hosts["w2"].processes)), types.TASK_STATE_FAILED)
    pulls(world, READY)
    world.settle()
    assert versions(world) == [2, 2, 2]


@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize(("state", "limit_s"), [(FAILED, 30), (REQUESTED, 300)])
def test_drain_waits_for_the_image_only_within_its_time_limits(state, limit_s, stateful):
    pulls(world := swarm(stateful=stateful), state)
    world.set_node("w1", availability=DRAIN)
    pass_time(world, limit_s - 1)
    assert world.running_on("web") == ["w1"]
    pass_time(world, 3)
    assert "w1" not in world.running_on("web")


@pytest.mark.parametrize("stateful", [False, True])
def test_drain_moves_a_task_once_its_image_is_ready(stateful):
    (world := swarm(stateful=stateful)).set_node("w1", availability=DRAIN)
    world.settle(waits=False)
    assert world.running_on("web") == ["w2"]


def test_ended_drain_keeps_the_task_and_drops_its_successor():
    pulls(world := swarm(), REQUESTED)
    for availability in DRAIN, types.AVAILABILITY_ACTIVE:
        world.set_node("w1", availability=availability)
        world.settle(waits=False)
    pulls(world, READY)
    assert (world.processes("web"), successors(world)) == (world.starts[:1], [])


def test_drain_prepares_no_successor_for_the_last_serving_task():
    world = swarm(2, update={"parallelism": 0})
    world.set_node("w2", availability=DRAIN)
    world.settle()
    world.now += 100
    world.set_node("w2", availability=types.AVAILABILITY_ACTIVE)
    world.set_node("w1", availability=DRAIN)
    pulls(world, REQUESTED)
    assert (world.running_on("web"), len(successors(world))) == (["w1", "w1"], 1)


def test_shutdown_prepares_on_the_only_node_with_room():
    pulls(world := swarm(**memory(100)), REQUESTED)
    world.announce("w1", types.DEPARTURE_SHUTDOWN)
    world.settle(waits=False)
    assert (world.running_on("web"), [promised_node(task) for task in successors(world)]) == (
        ["w1"],
        ["node-w2"],
    )
    pulls(world, READY)
    assert world.running_on("web") == ["w2"]


def test_node_gets_the_credentials_of_a_preparation_but_no_secret_or_network():
    data = [store.SecretData(meta={"id": id_}, data=b"x") for id_ in ("login", "password")]
    spec = {"registry_auth": "login", "secrets": [{"id": "password"}], "networks": ["net-net"]}
    pulls(world := swarm(1, local.network("net"), *data, **spec), REQUESTED)
    world.set_node("w1", availability=DRAIN)
    world.settle(waits=False)
    sent = Assignments(world.state, ()).of(world.node("w2"))
    assert [request.task_id for request in sent.base.preparations] == [successors(world)[0].meta.id]
    assert ([blob.id for blob in sent.base.blobs], list(sent.base.tasks), sent.networks) == (
        ["login"],
        [],
        {},
    )


@pytest.mark.parametrize(("node_id", "number"), [("node-w2", 1), ("node-w1", 0)])
def test_only_the_latest_request_can_be_answered_and_only_by_its_node(node_id, number):
    begin_slow_update(world := swarm())
    answer = types.Preparation(state=READY, node_id="node-w1", number=number)
    world.statuses.offer(node_id, [TaskStatus(task_id=successors(world)[0].meta.id, preparation=answer)])
    local.settle(world.state, *world.plans, now=world.now)
    assert world.tasks("web")[0].desired_state == RUNNING


def test_update_that_is_sure_to_start_stops_the_old_task_in_its_first_step():
    world = World(local.service("web"))
    world.update("web")
    local.settle(world.state, trusting_orchestrator().plan, now=world.now)
    assert [task.desired_state for task in world.tasks("web")] == [types.TASK_STATE_SHUTDOWN, RUNNING]


def test_silent_stateful_slot_keeps_no_room_for_a_successor():
    begin_slow_update(world := swarm(stateful=True))
    world.mark_down("w1")
    world.settle()
    assert successors(world) == []


def move_slowly(world):
    """Begin an update whose successor is promised w2."""
    local.put(world.state, local.service("busy", constraints=["node.hostname==w1"]))
    world.settle()
    begin_slow_update(world)
    assert [promised_node(task) for task in successors(world)] == ["node-w2"]


def test_old_task_stays_if_the_prepared_node_is_lost_before_the_scheduler_notices():
    move_slowly(world := swarm())
    world.hosts["w2"].prepares_to = READY
    world.work("w2")
    world.mark_down("w2")
    local.settle(world.state, world.statuses.plan, trusting_orchestrator().plan, now=world.now)
    assert successors(world)[0].preparation.state == READY
    assert world.tasks("web")[0].desired_state == RUNNING


def test_promise_outlasts_a_new_leaders_wait_for_its_node():
    move_slowly(world := swarm())
    world.set_node("w2", state=types.NODE_STATE_UNKNOWN)
    world.settle()
    assert [promised_node(task) for task in successors(world)] == ["node-w2"]


def test_new_leader_promises_no_node_before_it_has_heard_the_old_tasks():
    (world := swarm()).update("web", **NEW)
    local.settle(world.state, trusting_orchestrator().plan, now=world.now)
    world.set_node("w1", state=types.NODE_STATE_UNKNOWN)
    world.settle()
    assert [promised_node(task) for task in successors(world)] == [""]
    world.reconnect("w1")
    world.settle()
    assert (is_updated(world), world.running_on("web")) == (True, ["w1"])


def test_rollback_frees_the_promised_room():
    begin_slow_update(world := swarm(workers=1), **memory(100))
    local.put(world.state, local.service("late", **memory(1)))
    world.settle()
    assert versions(world, "late") == []
    local.edit(world.state, types.Service, "svc-web", lambda found: updates.roll_back(found, world.now, ""))
    world.settle()
    assert versions(world, "late") == [1]


def test_prepared_member_does_not_wait_for_a_failure_that_the_update_tolerates():
    policy = {"parallelism": 1, "failure_action": types.FAILURE_ACTION_CONTINUE}
    world = swarm(2, stateful=True, update=policy, restart={"condition": types.RESTART_CONDITION_NONE})
    world.hosts["w1"].starts_as = types.TASK_STATE_FAILED
    world.update("web", **NEW)
    world.settle()
    assert status(world).state == types.UPDATE_STATE_COMPLETED


def test_member_that_has_begun_to_move_keeps_its_place_in_the_quorum():
    pulls(world := swarm(2, workers=3, stateful=True), REQUESTED)
    for name in "w2", "w1":
        world.set_node(name, availability=DRAIN)
        world.settle(waits=False)
    pulls(world, READY)
    assert world.running_on("web") == ["w1", "w3"]
