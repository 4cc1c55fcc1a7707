"""Which tasks a worker reports as down, and how it recognises a stopped manager on its host."""

import random

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import ManagerAddress
from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.worker.orchestrator.assigned import AssignedTask
from swarmnet.worker.session.addresses import KnownManagers
from swarmnet.worker.swarm_mode.own_tasks import down_tasks

JOB = {"mode": types.SERVICE_MODE_REPLICATED_JOB}


@pytest.mark.parametrize(
    ("state", "fields", "is_connected", "reasons"),
    [
        ("RUNNING", {}, False, []),
        ("FAILED", {"message": "unhealthy\nno answer"}, True, ["failed: unhealthy. no answer"]),
        ("FAILED", {"desired_state": types.TASK_STATE_SHUTDOWN}, False, []),
        ("FAILED", {"service_id": ""}, False, []),
        ("FAILED", {"spec": JOB}, False, ["failed"]),
        ("COMPLETE", {"spec": JOB}, False, []),
        ("COMPLETE", {}, False, ["complete"]),
        ("ASSIGNED", {}, True, []),
        ("ASSIGNED", {}, False, ["assigned"]),
    ],
)
def test_only_tasks_that_should_run_are_down(state, fields, is_connected, reasons):
    task = types.Task(**{"service_id": "s", "slot": 1, "state": f"TASK_STATE_{state}", **fields})
    down = down_tasks([AssignedTask(task, "web", None, should_run=True)], is_connected=is_connected)
    assert [(each.name, each.reason) for each in down] == [("web.1", each) for each in reasons]


def test_only_a_current_manager_counts_as_this_hosts(tmp_path):
    managers = KnownManagers(tmp_path, random.Random(0))
    managers.replace([ManagerAddress(node_id="m1", address="[fd00::1]:2377")])
    assert managers.is_any_at({"fd00::1"})
    managers.replace([ManagerAddress(node_id="m2", address="[fd00::2]:2377")])
    assert not managers.is_any_at({"fd00::1"})
    managers.set_local(LocalInfo(node_id="m2"))
    assert managers.is_any_at({"fd00::1"})
