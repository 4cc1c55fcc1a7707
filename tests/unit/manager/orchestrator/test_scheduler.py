"""Tests of the scheduler's spreading, endpoint signing, filters and explanations."""

from collections import Counter
from ipaddress import ip_address
from typing import Any

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import Ability, esp_row
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.endpoints import Claim, Endpoint, claim, public_key, verify
from swarmnet.core.orchestrator.constraints import parse_constraint
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Rejected, State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.orchestrator import allocator, scheduler

ALL = (trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
NO_ESP = local.capabilities(esp_row("no module esp4\nLoad it."), images=["host"])


def swarm(*objects: object) -> State:
    state = new_state()
    local.fill(state, *objects)
    local.settle(state, *ALL)
    return state


def plain_node(name: str, index: int) -> types.Node:
    node = local.node(name, index)
    node.capabilities.CopyFrom(NO_ESP)
    return node


def only_message(state: State) -> str:
    (task,) = local.tasks(state)
    assert (task.state, task.node_id) == (types.TASK_STATE_PENDING, "")
    return task.message


def test_tasks_are_spread_by_service_then_by_total_count() -> None:
    nodes = [local.node(f"w{n}", n) for n in (1, 2, 3)]
    state = swarm(*nodes, local.service("one", 4), local.service("two", 2))
    of_one = Counter(t.node_id for t in local.tasks(state) if t.service_id == "svc-one")
    assert sorted(of_one.values()) == [1, 1, 2]
    assert sorted(Counter(t.node_id for t in local.tasks(state)).values()) == [2, 2, 2]


def test_the_managers_sign_each_attachment_for_its_node() -> None:
    state = swarm(local.node("w1", 1), local.network("net"), local.service("web", 1, ["net-net"]))
    (task,) = local.tasks(state)
    (attachment,) = task.attachments
    endpoint = Endpoint("net-net", task.meta.id, ip_address("10.0.1.3"), attachment.mac, "node-w1")
    assert verify(public_key(SecretBytes(bytes(range(32)))), endpoint, attachment.signature)


def test_endpoints_placed_together_share_a_signature_per_network() -> None:
    networks = local.network("one"), local.network("two")
    services = local.service("a", 3, ["net-one", "net-two"]), local.service("b", 2, ["net-two"])
    state = swarm(local.node("w1", 1), *networks, *services)
    key = public_key(SecretBytes(bytes(range(32))))
    claims: dict[str, list[Claim | None]] = {"net-one": [], "net-two": []}
    for task in local.tasks(state):
        for attachment in task.attachments:
            ip = ip_address(attachment.address.split("/")[0])
            endpoint = Endpoint(attachment.network_id, task.meta.id, ip, attachment.mac, task.node_id)
            assert verify(key, endpoint, attachment.signature)
            claims[attachment.network_id].append(claim(endpoint, attachment.signature))
    assert [len(each) for each in claims.values()] == [3, 5]
    assert [len(set(each)) for each in claims.values()] == [1, 1]
    assert not set(claims["net-one"]) & set(claims["net-two"])


def test_an_encrypted_network_needs_nodes_with_esp() -> None:
    state = swarm(
        *(plain_node(f"w{n}", n) for n in (1, 2)),
        local.network("net"),
        local.service("web", 1, ["net-net"]),
    )
    reason = "2 nodes without ESP: w1, w2: no module esp4. Load it"
    assert only_message(state) == f"no suitable node ({reason})"


def test_egress_rules_need_a_node_that_can_enforce_them() -> None:
    web = local.service("web", 1)
    web.spec.allow_to.add(destination="example.com")
    state = swarm(local.node("w1", 1, capabilities={"abilities": [Ability.EGRESS_POLICY.absent("old")]}), web)
    assert "1 node unable to enforce egress rules: w1" in only_message(state)
    local.edit(
        state, types.Node, "node-w1", lambda node: local.set_ability(node, Ability.EGRESS_POLICY.present())
    )
    local.settle(state, *ALL)
    assert [task.node_id for task in local.tasks(state)] == ["node-w1"]


@pytest.mark.parametrize(
    ("ability", "limits"),
    [
        (Ability.MEMORY_LIMIT, {"memory_bytes": 1 << 26}),
        (Ability.SWAP_LIMIT, {"memory_bytes": 1 << 26, "swap_bytes": 0}),
        (Ability.SWAPPINESS, {"swappiness": 0}),
        (Ability.CPU_LIMIT, {"nano_cpus": 10**9}),
        (Ability.PIDS_LIMIT, {"pids": 9}),
        (Ability.BALANCING, {}),
    ],
)
def test_task_waits_with_the_remedy_until_a_node_is_able(ability: Ability, limits: dict[str, int]) -> None:
    web, node, able = local.service("web", 1, ["net-net"]), local.node("w1", 1), local.node("w2", 2)
    web.spec.limits.CopyFrom(types.Resources(**limits))
    local.set_ability(node, ability.absent("it is off", "Turn it on."))
    state = swarm(node, local.network("net"), web)
    assert only_message(state) == f"no suitable node (1 node {ability.lacking}: w1: it is off. Turn it on)"
    local.put(state, able)
    local.settle(state, *ALL)
    assert [task.node_id for task in local.tasks(state)] == ["node-w2"]


def test_ability_that_a_node_has_not_reported_counts_as_absent() -> None:
    node = local.node("w1", 1)
    node.capabilities.ClearField("abilities")
    state = swarm(node, local.network("net", encrypted=False), local.service("web", 1, ["net-net"]))
    assert "unable to balance connections: w1: its worker has not reported" in only_message(state)


@pytest.mark.parametrize(("image", "placed"), [("nginx", True), ("host", False)])
def test_an_engine_limits_its_own_containers(image: str, placed: bool) -> None:
    web, node = local.service("web", 1), plain_node("w1", 1)
    web.spec.image, web.spec.limits.memory_bytes = image, 1 << 26
    node.capabilities.executors.append("docker")
    local.set_ability(node, Ability.MEMORY_LIMIT.absent("read-only"))
    assert [bool(task.node_id) for task in local.tasks(swarm(node, web))] == [placed]


def test_unencrypted_network_does_not_need_esp() -> None:
    state = swarm(
        plain_node("w1", 1), local.network("net", encrypted=False), local.service("web", 1, ["net-net"])
    )
    assert [t.node_id for t in local.tasks(state)] == ["node-w1"]


@pytest.mark.parametrize(
    "needs",
    [
        {"networks": ["net-secret"]},
        {"image": "nginx"},
        {"constraints": ["node.labels.zone==a"]},
        {"log_driver": {"name": "syslog"}},
    ],
    ids=["encryption", "image", "constraint", "executor"],
)
def test_services_scheduled_together_are_filtered_by_their_own_needs(needs: dict[str, Any]) -> None:
    """The scheduler caches filter results within a pass, so every need must be part of the cache key."""
    services = local.service("modest"), local.service("demanding", **needs)
    state = swarm(plain_node("w1", 1), local.network("secret"), *services)
    nodes = {task.service_id: task.node_id for task in local.tasks(state)}
    assert nodes == {"svc-modest": "node-w1", "svc-demanding": ""}


def test_each_filter_explains_its_rejections() -> None:
    down = local.node("w2", 2, message="no heartbeat for 15 s")
    down.state = types.NODE_STATE_DOWN
    drained = local.node("w3", 3, availability=types.AVAILABILITY_DRAIN)
    manager = local.node("m1", 9)
    manager.role = types.ROLE_MANAGER
    service = local.service("web", 1, ["net-net"], constraints=["node.labels.zone==a"])
    service.spec.image = "nginx"
    elsewhere = local.node("w4", 4)
    without_esp = plain_node("w5", 5)
    without_esp.labels["zone"] = "a"
    bare = local.node("w6", 6, labels={"zone": "a"})
    state = swarm(down, drained, manager, elsewhere, without_esp, bare, local.network("net"), service)
    assert only_message(state) == (
        "no suitable node (1 node not ready: w2: no heartbeat for 15 s; 1 node paused or drained: w3; "
        "constraint node.labels.zone==a not met by 1 node; 1 node without ESP: w5: no module esp4. Load it; "
        'image "nginx" not on 1 node: `swarmnet image load --all` puts it there)'
    )


def test_many_nodes_are_counted_and_a_few_named() -> None:
    nodes = [local.node(f"w{n}", n, availability=types.AVAILABILITY_PAUSE) for n in range(1, 6)]
    state = swarm(*nodes, local.service("web"))
    assert only_message(state) == "no suitable node (5 nodes paused or drained: w1, w2, w3, ...)"


def test_node_being_promoted_gets_no_task() -> None:
    becoming = local.node("w1", 1, desired_role=types.ROLE_MANAGER)
    state = swarm(becoming, local.service("web"))
    assert only_message(state) == "no suitable node (1 node becoming a manager: w1)"


def test_assignment_is_rejected_if_node_changed_concurrently() -> None:
    state = new_state()
    local.fill(state, local.node("w1", 1), local.service("web"))
    local.settle(state, trusting_orchestrator().plan, allocator.Allocator().plan)
    late = Transaction(state)
    scheduler.Scheduler().plan(late, local.NOW)
    local.edit(state, types.Node, "node-w1", lambda n: setattr(n, "fenced", True))
    command = late.command(stamp(local.NOW))
    assert command is not None
    assert state.apply(state.index + 1, command.SerializeToString()) == Rejected("node", "node-w1")


def test_pending_task_is_placed_and_reason_cleared_when_a_node_fits() -> None:
    state = swarm(local.service("web"))
    assert only_message(state).startswith("no suitable node (the swarm has no workers)")
    assert "`swarmnet swarm init --with-worker`" in only_message(state)
    local.put(state, local.node("w1", 1))
    local.settle(state, *ALL)
    (task,) = local.tasks(state)
    assert (task.node_id, task.message, task.state) == ("node-w1", "", types.TASK_STATE_ASSIGNED)


def test_node_with_repeated_failures_is_ranked_last() -> None:
    state = swarm(local.node("w1", 1), local.node("w2", 2), local.service("web"))
    now = local.NOW
    node_ids = []
    for _ in range(5):
        (task,) = local.tasks(state)
        node_ids.append(task.node_id)
        local.report(state, task.meta.id, types.TASK_STATE_REJECTED)
        now += 5
        local.settle(state, *ALL, now=now)
        now += 5
        local.settle(state, *ALL, now=now)
    assert node_ids == ["node-w1"] * 3 + ["node-w2"] * 2


@pytest.mark.parametrize(
    ("text", "fits"),
    [
        ("node.labels.zone==a", True),
        ("node.labels.zone != a", False),
        ("node.labels.absent!=a", True),
        ("node.labels.absent==a", False),
        ("node.hostname==w1", True),
        ("node.id!=node-w1", False),
        ("node.role==worker", True),
        ("node.role==manager", False),
        ("node.platform.os == linux", True),
        ("node.platform.os!=Linux", False),
        ("node.platform.arch==amd64", True),
        ("node.platform.arch==x86_64", True),
        ("node.platform.arch==arm64", False),
        ("engine.labels.disk==ssd", True),
        ("engine.labels.disk!=ssd", False),
        ("engine.labels.zone==a", False),
    ],
)
def test_constraints(text: str, fits: bool) -> None:
    node = local.node("w1", 1, labels={"zone": "a"})
    node.capabilities.architecture = "x86_64"
    node.capabilities.engine_labels["disk"] = "ssd"
    assert parse_constraint(text).allows(node) is fits


@pytest.mark.parametrize(
    ("text", "alone", "beside_a_manager"),
    [
        ("node.role==manager", False, True),
        ("node.role == worker", True, False),
        ("node.role!=manager", True, False),
        ("node.role != worker", False, True),
    ],
)
def test_worker_on_manager_host_counts_as_a_manager(text: str, alone: bool, beside_a_manager: bool) -> None:
    constraint, w1 = parse_constraint(text), local.node("w1", 1)
    assert constraint.allows(w1) is alone
    w1.host_manager_id = "node-m1"
    assert constraint.allows(w1) is beside_a_manager


def test_unknown_role_gets_no_hint_about_managers() -> None:
    state = swarm(local.node("w1", 1), local.service("web", constraints=["node.role==leader"]))
    assert only_message(state) == "no suitable node (constraint node.role==leader not met by 1 node)"


def test_manager_constraint_follows_worker_on_manager_host() -> None:
    service = local.service("web", constraints=["node.role==manager"])
    state = swarm(local.node("w1", 1), local.node("w2", 2), service)
    assert only_message(state) == (
        "no suitable node (constraint node.role==manager not met by 2 nodes: managers run no tasks, so join "
        "swarmnet-worker on a manager's host)"
    )
    local.edit(state, types.Node, "node-w2", lambda node: setattr(node, "host_manager_id", "node-m1"))
    local.settle(state, *ALL)
    (task,) = local.tasks(state)
    assert (task.node_id, task.message) == ("node-w2", "")
    local.edit(state, types.Node, "node-w2", lambda node: node.ClearField("host_manager_id"))
    local.settle(state, *ALL)
    wanted = [each for each in local.tasks(state) if each.desired_state == types.TASK_STATE_RUNNING]
    assert [each.node_id for each in wanted] == [""]


@pytest.mark.parametrize("text", ["", "zone=a", "node.labels.==a", "node.memory==4", "node.id==", "==a"])
def test_invalid_constraint_error_shows_the_syntax(text: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid constraint") as raised:
        parse_constraint(text)
    assert "node." in raised.value.hint


def test_tasks_without_service_are_scheduled_individually() -> None:
    networks = local.network("open", encrypted=False), local.network("secret")
    tasks = [
        types.Task(
            meta=types.Meta(id=f"task-{network.name}"),
            node_id="node-w1",
            spec=types.ServiceSpec(image="host", networks=[network.meta.id]),
            state=types.TASK_STATE_PENDING,
            desired_state=types.TASK_STATE_RUNNING,
        )
        for network in networks
    ]
    state = new_state()
    local.fill(state, plain_node("w1", 1), *networks, *tasks)
    local.settle(state, scheduler.Scheduler().plan)
    states = {task.meta.id: task.state for task in local.tasks(state)}
    assert states == {"task-open": types.TASK_STATE_ASSIGNED, "task-secret": types.TASK_STATE_PENDING}
