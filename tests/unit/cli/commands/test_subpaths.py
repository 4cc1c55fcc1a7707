"""Services that use different subpaths of one volume share its node, but not their data."""

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands.simulated_swarm import JOB, WRITE, Swarm, on
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.gates import needed_feature
from swarmnet.core.compat.features import Feature
from swarmnet.core.compat.version import V0_8
from swarmnet.core.errors import FailedPrecondition
from swarmnet.manager.specs.gates import check_forwardable

pytestmark = pytest.mark.slow

NFS = f"{WRITE},volume-opt=type=nfs,volume-opt=device=:/export,volume-opt=o=addr=nas"
STACK = "--label=com.docker.stack.namespace=s"


@pytest.fixture
def swarm(tmp_path, capsys, monkeypatch):
    for host in make_host(tmp_path, capsys, monkeypatch):
        yield Swarm(host, tmp_path)


@pytest.mark.parametrize(
    ("subpath", "overlaps"), [("a/../..b", False), ("ab", False), ("a/", True), ("a/b", True)]
)
def test_service_goes_to_the_copy_that_can_have_its_subpath(swarm, subpath, overlaps):
    swarm.create_on("w3", "one", f"{WRITE},volume-subpath=a")
    said = swarm.create("two", f"{WRITE},volume-subpath={subpath}")
    assert (swarm.running_on("two"), "second writer" in said) == (["w3"], overlaps)
    assert f"/srv (volume data, subpath {subpath})" in swarm.run("service inspect --pretty two")


@pytest.mark.parametrize("mount", [WRITE, NFS], ids=["local", "nfs"])
@pytest.mark.parametrize(("subpath", "starts"), [("a", False), ("b", True)])
def test_only_a_service_with_the_same_subpath_seems_to_be_a_new_name(swarm, mount, subpath, starts):
    swarm.create("old", f"--stateful {mount},volume-subpath=a", STACK)
    swarm.create("new", f"--stateful {mount},volume-subpath={subpath}", STACK)
    assert bool(swarm.running_on("new")) == starts


def test_job_that_creates_a_subpath_does_not_wait_for_the_service_that_needs_it(swarm):
    swarm.create("db", f"{WRITE},volume-subpath=a", on("w3"), "--reserve-cpu=100000")
    swarm.create("job", JOB, WRITE)
    assert (swarm.running_on("db"), swarm.running_on("job")) == ([], ["w3"])


def test_subpath_is_refused_while_a_node_would_mount_the_whole_volume(swarm):
    (cluster,) = swarm.state.all(types.Cluster)
    local.edit(
        swarm.state, types.Cluster, cluster.meta.id, lambda each: setattr(each, "cluster_version", V0_8)
    )
    said = swarm.run(f"service create -d --name=db {WRITE},volume-subpath=a host true", statuses=(1,))
    assert "a volume's subpath needs release 0.9.0 or later on every node" in said
    request = control.CreateServiceRequest(spec={"mounts": [{"source": "data", "volume_subpath": "a"}]})
    assert needed_feature(request) is Feature.VOLUME_SUBPATHS  # a manager of 0.8.0 would accept it
    with pytest.raises(FailedPrecondition, match=r"subpath needs release 0\.9\.0"):
        check_forwardable(swarm.state, "CreateService", request.SerializeToString())
