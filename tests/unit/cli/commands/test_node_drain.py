"""`swarmnet node update --availability drain --wait`."""

from unittest.mock import Mock

import pytest
from tests.unit.fake_swarm import make_host
from tests.unit.local_raft import node

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands import node_drain

RUNNING, SHUTDOWN = types.TASK_STATE_RUNNING, types.TASK_STATE_SHUTDOWN
DRAIN = ("node", "update", "--availability=drain", "--wait", "w1")


@pytest.fixture
def host(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(node_drain, "_STABLE_S", 0)
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.fake = host.manager()
        view = control.NodeView(node=node("w1", 1, availability=types.AVAILABILITY_DRAIN))
        host.fake.answers.update(
            GetNode=[view],
            UpdateNode=[view],
            ListNodes=[control.ListNodesResponse(nodes=[view])],
            ListServices=[control.ListServicesResponse()],
            ListTasks=[control.ListTasksResponse(tasks=[task(1, RUNNING)])],
        )
        yield host


def task(number, state, **fields):
    return types.Task(
        meta={"id": f"task-{number}", "created_at": {"seconds": number}},
        service_id="svc-web",
        slot=1,
        spec={"name": "web", "networks": ["net"]},
        node_id=f"node-w{number}",
        state=state,
        desired_state=SHUTDOWN if state == SHUTDOWN else RUNNING,
        **fields,
    )


@pytest.mark.parametrize(
    ("state", "status", "text"),
    [
        (RUNNING, 0, "replaced"),
        (types.TASK_STATE_PENDING, 0, "its replacement is pending: why"),
        (types.TASK_STATE_FAILED, 2, "its replacement failed: why"),
    ],
)
def test_wait_ends_with_the_result_of_the_replacement(host, state, status, text):
    for each in task(2, types.TASK_STATE_NEW), task(1, SHUTDOWN), task(2, state, message="why"):
        host.fake.events.put(control.WatchEvent(index=1, task=each))
    result = host.swarmnet(*DRAIN)
    assert "web.1: still serving" in result.err
    assert [line for line in result.err.splitlines() if line.startswith("web.1")][-1] == f"web.1: {text}"
    assert result.status == status


def test_wait_fails_if_the_replacement_is_cut_off(host):
    blocked = {"kind": types.CONDITION_KIND_BLOCKED, "peer_node_id": "node-w1"}
    host.fake.events.put(
        control.WatchEvent(index=1, node=node("w2", 2, capabilities={"conditions": [blocked]}))
    )
    for each in task(2, RUNNING), task(1, SHUTDOWN):
        host.fake.events.put(control.WatchEvent(index=1, task=each))
    result = host.swarmnet(*DRAIN)
    assert result.status == 2
    assert "blocked paths" in result.err


def test_wait_does_not_blame_the_failure_of_an_earlier_update(host):
    failed = task(2, types.TASK_STATE_REJECTED, spec_version=7, message="cannot pull")
    failed.desired_state = SHUTDOWN
    for each in failed, task(3, types.TASK_STATE_PREPARING), task(1, SHUTDOWN), task(3, RUNNING):
        host.fake.events.put(control.WatchEvent(index=1, task=each))
    result = host.swarmnet(*DRAIN)
    assert (result.status, "cannot pull" in result.err) == (0, False)


def test_wait_fails_if_the_drain_is_ended(host):
    host.fake.events.put(control.WatchEvent(index=1, node=node("w1", 1)))
    result = host.swarmnet(*DRAIN)
    assert result.status == 1
    assert "was ended" in result.err


def test_wait_without_a_drain_changes_nothing(host):
    assert host.swarmnet("node", "update", "--availability=pause", "--wait", "w1").status
    assert not host.fake.requests["UpdateNode"]


@pytest.mark.parametrize("is_quorum", [True, False])
def test_wait_says_why_a_stateful_task_still_serves(host, is_quorum):
    wait = {"eviction": types.EVICTION_REQUIRED, "eviction_wait": "why", "eviction_wait_is_quorum": is_quorum}
    for state in RUNNING, SHUTDOWN:
        host.fake.events.put(control.WatchEvent(index=1, task=task(1, state, **wait)))
    result = host.swarmnet(*DRAIN)
    assert "web.1: still serving, because why" in result.err
    for advice in "Bring back", "--update-parallelism N web", "drain --force node-w1":
        assert (advice in result.err) == is_quorum
    assert (result.status, result.err.splitlines()[-1]) == (0, "web.1: stopped")


def test_forced_drain_says_that_a_stateful_task_may_not_have_exited(host):
    view = control.ServiceView(service={"meta": {"id": "svc-web"}}, stateful=True)
    host.fake.answers["ListServices"] = [control.ListServicesResponse(services=[view])]
    host.fake.answers["ListTasks"][0].tasks[0].spec.stateful = True
    forced = node("w1", 1, availability=types.AVAILABILITY_DRAIN, drained_by_force=True)
    host.fake.events.put(control.WatchEvent(index=1, node=forced))
    host.fake.events.put(control.WatchEvent(index=1, task=task(1, types.TASK_STATE_ORPHANED)))
    result = host.swarmnet(*DRAIN, "--force")
    assert (result.status, result.err.splitlines()[-1]) == (0, "web.1: may still be shutting down")


@pytest.mark.parametrize(
    ("state", "spec", "cure"),
    [
        (types.TASK_STATE_REJECTED, {"registry_auth": "id"}, "service update --with-registry-auth web"),
        (types.TASK_STATE_REJECTED, {"image_digest": "sha256:1"}, "service update --image IMAGE web"),
        (types.TASK_STATE_REJECTED, {}, "service ps --no-trunc web"),
        (types.TASK_STATE_FAILED, {}, "service logs web"),
        (types.TASK_STATE_PENDING, {}, "node update --availability active node-w1"),
    ],
)
@pytest.mark.parametrize("has_other_replica", [False, True])
def test_wait_names_a_service_left_without_a_task_and_the_cure(host, state, spec, cure, has_other_replica):
    new, other = task(2, state, message="why"), task(3, RUNNING)
    new.spec.MergeFrom(types.ServiceSpec(**spec))
    other.slot = 2
    for each in *[other] * has_other_replica, new, task(1, SHUTDOWN):
        host.fake.events.put(control.WatchEvent(index=1, task=each))
    warnings = [line for line in host.swarmnet(*DRAIN).err.splitlines() if "web has no running task" in line]
    assert [f"`swarmnet {cure}`" in line for line in warnings] == [True] * (not has_other_replica)


@pytest.mark.parametrize(("slot", "sleeps_s"), [(1, [1]), (0, [])])
def test_wait_sleeps_only_for_a_replacement(host, monkeypatch, slot, sleeps_s):
    slept_s, running, stopped = [], task(1, RUNNING), task(1, SHUTDOWN)
    monkeypatch.setattr(node_drain, "_STABLE_S", 1)
    monkeypatch.setattr("swarmnet.cli.commands.progress.time", Mock(sleep=slept_s.append))
    running.slot = stopped.slot = slot
    host.fake.answers["ListTasks"] = [control.ListTasksResponse(tasks=[each]) for each in (running, stopped)]
    assert (host.swarmnet(*DRAIN).status, slept_s) == (0, sleeps_s)


@pytest.mark.parametrize(("network", "is_named"), [("net", True), ("other", False)])
def test_progress_names_a_restarting_worker_on_the_same_network(host, network, is_named):
    restarting = node("w3", 3, capabilities={"departure": types.DEPARTURE_RESTART})
    host.fake.answers["ListNodes"][0].nodes.add(node=restarting)
    client = task(3, RUNNING)
    client.service_id, client.spec.networks[0] = "svc-client", network
    host.fake.answers["ListTasks"][0].tasks.append(client)
    host.fake.events.put(control.WatchEvent(index=1, task=task(1, SHUTDOWN)))
    assert ("; waiting for the restart of w3" in host.swarmnet(*DRAIN).err) == is_named
