"""The rules that the slots' transitions ask about one node or one task."""

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator import preparation
from swarmnet.core.orchestrator.attached import EXTERNAL_IMAGE
from swarmnet.core.orchestrator.slots import evictions, jobs, machine, nodes

RUNNING, FAILED, SHUTDOWN = types.TASK_STATE_RUNNING, types.TASK_STATE_FAILED, types.TASK_STATE_SHUTDOWN
EVICTED = {"eviction": types.EVICTION_REQUIRED}
NO_ADDRESS = {"reason": types.TASK_REASON_ADDRESS}


def task(state=types.TASK_STATE_PENDING, **fields):
    return types.Task(**{"state": state, "desired_state": RUNNING} | fields)


def sick_node(**condition):
    conditions = [{"kind": types.CONDITION_KIND_CANNOT_RUN_TASKS, **condition}]
    return local.node("w1", 1, capabilities={"conditions": conditions})


@pytest.mark.parametrize("flag", ["stranded", "unconfirmed"])
def test_silent_node_that_waits_for_an_operator_is_stranded(flag):
    node = types.Node(role=types.ROLE_WORKER, state=types.NODE_STATE_UNKNOWN, **{flag: True})
    assert nodes.presence_of(node) is nodes.Presence.STRANDED


@pytest.mark.parametrize(
    ("role", "joined_at", "is_same"),
    [(types.ROLE_WORKER, 2, True), (types.ROLE_WORKER, 1, False), (types.ROLE_MANAGER, 2, False)],
)
def test_only_a_later_worker_may_be_a_host_that_joined_again(role, joined_at, is_same):
    old = types.Node(hostname="w1", meta={"created_at": {"seconds": 1}})
    new = types.Node(hostname="w1", role=role, meta={"created_at": {"seconds": joined_at}})
    assert nodes.is_rejoined_as(old, new) == is_same


def test_network_only_node_keeps_leases_but_no_tasks():
    node = local.node("w1", 1, capabilities={"network_only": True})
    assert not nodes.may_keep(node, types.ServiceSpec(image="host"))
    assert nodes.may_keep(node, types.ServiceSpec(image=EXTERNAL_IMAGE))


@pytest.mark.parametrize(
    ("spec", "spares_processes", "starts"),
    [
        ({"mesh": True}, False, True),
        ({"image": EXTERNAL_IMAGE}, False, True),
        ({"image": "host"}, False, False),
        ({"image": "host"}, True, True),
        ({"image": "nginx"}, True, False),
    ],
)
def test_sick_host_starts_only_what_its_fault_spares(spec, spares_processes, starts):
    assert nodes.can_start(sick_node(spares_processes=spares_processes), types.ServiceSpec(**spec)) == starts


def test_task_is_evicted_only_while_it_is_wanted_and_alive():
    tasks = task(RUNNING, **EVICTED), task(RUNNING), task(FAILED, **EVICTED)
    stopping = task(RUNNING, desired_state=SHUTDOWN, **EVICTED)
    assert list(map(evictions.is_evicted, [*tasks, stopping])) == [True, False, False, False]


@pytest.mark.parametrize(
    ("earlier", "fields", "is_stalled"),
    [
        ([task(FAILED)], {}, True),
        ([task(SHUTDOWN), task(SHUTDOWN), task(FAILED)], {}, True),
        ([task(FAILED), task(SHUTDOWN)], {}, False),
        ([task(FAILED, **EVICTED)], {}, False),
        ([task(FAILED, host_fault=True)], {}, False),
        ([], NO_ADDRESS, True),
        ([], NO_ADDRESS | {"after": "old"}, False),
    ],
)
def test_new_task_stalls_after_a_failure_or_without_an_address_to_inherit(earlier, fields, is_stalled):
    new = task(**fields)
    assert evictions.is_stalled(new, [*earlier, new]) == is_stalled


def test_slot_comes_from_where_it_last_ran_and_last_tried_to():
    ran = (task(FAILED, node_id=each, started_at={"seconds": 1}) for each in "ab")
    tried = (task(types.TASK_STATE_REJECTED, node_id=each) for each in "cd")
    assert evictions.last_nodes([*ran, *tried, task()]) == {"b", "d"}


def test_eviction_waits_five_minutes_and_the_delays_of_the_spec():
    health = {"start_period": {"seconds": 20}, "interval": {"seconds": 3}}
    assert (
        evictions.start_limit_s(types.ServiceSpec(stop_grace_period={"seconds": 100}, health=health)) == 423
    )


@pytest.mark.parametrize("flag", ["host_restarted", "host_fault"])
def test_global_job_lacks_the_result_of_an_interrupted_task_only_while_its_node_may_run_it(flag):
    active, drained = local.node("w1", 1), local.node("w1", 1, availability=types.AVAILABILITY_DRAIN)
    verdicts = [jobs.is_unfinished(task(FAILED, **{flag: True}), node) for node in (active, drained, None)]
    assert verdicts == [True, False, False]


def test_job_counts_each_completed_slot_or_node_of_its_run_once():
    jobs.begin(service := types.Service(), now=5)
    assert (service.spec_version, service.run_at.seconds) == (1, 5)
    for places in [(1, "a"), (2, "a"), (2, "a")], [(0, "a"), (0, "b"), (0, "b")]:
        done = [task(types.TASK_STATE_COMPLETE, slot=n, node_id=id_, spec_version=1) for n, id_ in places]
        assert jobs.completed(service, done) == 2


def test_task_does_not_carry_the_documents_that_its_service_was_made_from():
    machine.give_spec(new := task(), local.service("web", as_given=b"{}"))
    assert new.spec == local.service("web").spec


@pytest.mark.parametrize(
    ("fields", "promised", "requested"),
    [
        ({}, "w1", "w1"),
        ({"preparation": {"state": preparation.READY, "node_id": "w1"}}, "w1", ""),
        ({"desired_state": SHUTDOWN}, "", ""),
        ({"state": types.TASK_STATE_ASSIGNED, "node_id": "w1"}, "", ""),
    ],
)
def test_node_keeps_room_only_for_a_wanted_task_that_is_not_assigned_yet(fields, promised, requested):
    new = task(**{"preparation": {"state": preparation.REQUESTED, "node_id": "w1"}} | fields)
    assert (preparation.promised_node(new), preparation.requested_node(new)) == (promised, requested)


def test_task_without_a_preparation_has_no_promise():
    assert not preparation.is_preparing(task())
    assert preparation.promised_node(None) == preparation.requested_node(None) == ""


@pytest.mark.parametrize(
    ("state", "reason", "is_blocked"),
    [
        (preparation.NEEDS_NODE, types.TASK_REASON_NO_NODE, True),
        (preparation.NEEDS_NODE, types.TASK_REASON_PREDECESSOR, False),
        (preparation.READY, types.TASK_REASON_NO_NODE, False),
    ],
)
def test_successor_is_blocked_if_it_found_no_node_to_prepare_on(state, reason, is_blocked):
    assert preparation.is_blocked(task(preparation={"state": state}, reason=reason)) == is_blocked


def test_successor_says_what_it_waits_for():
    new, node = task(after="old"), local.node("w1", 1)
    preparation.set_requested(new, node)
    assert new.message == "waits until node w1 has its image"
    preparation.set_requested(new, node, "40%")
    assert new.message == "waits until node w1 has its image: 40%"
    preparation.set_ready(new, "node-w1")
    assert "old" in new.message


def test_successor_of_another_task_is_in_no_succession():
    new = task(preparation={"state": preparation.READY}, after="old")
    assert preparation.find_succession([task(meta={"id": "old"}), new])
    assert not preparation.find_succession([task(meta={"id": "other"}), new])
