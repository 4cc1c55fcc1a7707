"""On a manager's host, a failed command never falls back to the worker's tasks."""

from pathlib import Path

import pytest
from tests.unit.fake_swarm import FakeSwarm

from swarmnet.api.v1.local_pb2 import LocalInfo, TaskHost
from swarmnet.core.errors import FailedPrecondition, NoLeader, NotAManager


@pytest.mark.parametrize(
    ("state", "error", "is_suggested"),
    [
        ("active", NoLeader(), True),
        ("pending", NotAManager("it is joining"), True),
        ("error", FailedPrecondition("its files are damaged"), True),
        ("active", FailedPrecondition("it refuses this request"), False),
    ],
)
def test_manager_that_cannot_serve_suggests_the_option(host, state, error, is_suggested):
    host.manager().answers.update(GetInfo=[LocalInfo(state=state)], ListTasks=[error])
    worker = FakeSwarm("Local", "NodeTasks")
    worker.answers.update(GetInfo=[LocalInfo()], GetTaskHost=[TaskHost()])
    host.serve(worker, f"unix://{host.run_dir}/worker.sock")
    result = host.swarmnet("ps")
    assert (result.status, result.out) == (1, "")
    assert error.message in result.err
    assert ("--local" in result.err) == is_suggested


def test_older_worker_is_named_as_the_cause(host):
    host.worker()
    assert "older than the CLI" in host.swarmnet("ps", "--local").err


@pytest.mark.parametrize("has_idle_manager", [False, True])
def test_stopped_worker_is_named_on_a_host_that_is_no_manager(host, has_idle_manager):
    if has_idle_manager:
        host.manager().answers["GetInfo"] = [LocalInfo(state="inactive")]
    Path(host.run_dir, "worker.lock").touch()
    assert "Is swarmnet-worker running?" in host.swarmnet("ps").err
