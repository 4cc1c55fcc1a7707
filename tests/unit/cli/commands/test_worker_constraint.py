"""`node.role==worker` keeps tasks off the managers' hosts, and the upgrade stops none for that."""

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import Swarm
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_8
from swarmnet.manager.cluster.cluster_version import VersionMonitor

pytestmark = pytest.mark.slow
WORKERS = "--constraint=node.role==worker"
modes = pytest.mark.parametrize("mode", ["--replicas=3", "--mode=global"])


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


def add_manager(swarm, *hosts, as_in_0_8=False):
    for host in hosts:
        fields = types.Node(host_manager_id="node-m1", has_one_role=not as_in_0_8)
        local.edit(swarm.state, types.Node, f"node-{host}", lambda node, new=fields: node.MergeFrom(new))
    swarm.wait(60)


def hosts_of(swarm):
    return sorted(set(swarm.running_on("web")))


@modes
def test_tasks_leave_a_host_that_gets_a_manager(swarm, mode):
    swarm.create("web", mode, WORKERS)
    add_manager(swarm, "w1")
    assert hosts_of(swarm) == ["w2", "w3"]


def test_pending_task_says_why_a_lone_host_does_not_count(swarm):
    add_manager(swarm, "w1", "w2", "w3")
    swarm.create("web", WORKERS)
    assert "a worker on a manager's host counts as a manager" in swarm.run("service ps --no-trunc web")


@modes
def test_upgrade_names_the_service_and_keeps_its_task_until_an_update(swarm, mode):
    local.set_version(swarm.state, V0_8)
    swarm.create("web", mode, WORKERS)
    swarm.create("other", mode)
    swarm.starts.clear()
    add_manager(swarm, "w1", as_in_0_8=True)
    swarm.elect()
    local.commit(swarm.state, lambda t: VersionMonitor(lambda _: None).plan(t, swarm.now))
    swarm.wait(600)
    (event,) = (each for each in swarm.state.all(types.Event) if each.action == "workers-only")
    assert [each.name for each in event.subjects] == ["web"]
    assert (hosts_of(swarm), swarm.starts) == (["w1", "w2", "w3"], [])
    swarm.run("service update -d --force web")
    swarm.wait(600)
    assert hosts_of(swarm) == ["w2", "w3"]


def test_update_on_a_lone_host_keeps_the_old_task_while_the_new_one_has_no_node(swarm):
    swarm.create("web", WORKERS)
    add_manager(swarm, "w1", "w2", "w3", as_in_0_8=True)
    swarm.run("service update -d --force web")
    swarm.wait(600)
    assert [task.spec_version for task in swarm.processes("web")] == [1]
