"""`--with-worker` on `swarm init` and `swarm join`."""

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, NotSupportedHere

INIT, JOIN = "swarm init --with-worker", "swarm join --with-worker --token for-managers m1"


def manager_on(host: Host) -> FakeSwarm:
    fake = host.manager()
    fake.answers = {
        "Init": [local.InitResponse(node_id="m", address="m1:2378")],
        "Join": [local.JoinResponse(node_id="m")],
        "GetJoinTokens": [control.GetJoinTokensResponse(worker="for-workers", manager_address="m1:2378")],
        "GetNode": [control.NodeView(), control.NodeView(node=types.Node(host_manager_id="m"))],
        "GetUnlockKey": [control.GetUnlockKeyResponse(unlock_key="SWMKEY-1-x")],
    }
    return fake


def worker_on(host: Host) -> FakeSwarm:
    fake = host.worker()
    fake.answers = {"GetInfo": [local.LocalInfo(state="inactive")], "Join": [local.JoinResponse(node_id="w")]}
    return fake


@pytest.mark.parametrize("line", [INIT, JOIN])
def test_worker_joins_the_local_managers_swarm_and_is_awaited(host: Host, line: str) -> None:
    manager, worker = manager_on(host), worker_on(host)
    result = host.swarmnet("-H", f"unix://{host.run_dir}/other.sock", *line.split())
    assert (result.status, result.err) == (0, "")
    assert worker.requests["Join"] == [local.JoinRequest(token="for-workers", addresses=["m1:2378"])]
    assert len(manager.requests["GetNode"]) == 2


@pytest.mark.parametrize("line", [INIT, JOIN])
@pytest.mark.parametrize(
    ("info", "says"),
    [
        (None, "Nothing was changed"),
        (local.LocalInfo(state="active", node_id="w"), "already part of a swarm"),
        (local.LocalInfo(state="inactive", cluster_store="etcd://store"), "uses a cluster store"),
    ],
)
def test_unusable_worker_changes_nothing(
    host: Host, line: str, info: local.LocalInfo | None, says: str
) -> None:
    manager = manager_on(host)
    if info is not None:
        worker_on(host).answers["GetInfo"] = [info]
    result = host.swarmnet(*line.split())
    assert (result.status, manager.requests) == (1, {})
    assert says in result.err


@pytest.mark.parametrize("line", [f"{INIT} --force-new-cluster", f"{JOIN} --worker"])
def test_conflicting_options_are_refused(host: Host, line: str) -> None:
    assert host.swarmnet(*line.split()).err.startswith("Error: conflicting options")


def test_failed_worker_join_shows_the_unlock_key_and_how_to_finish(host: Host) -> None:
    manager_on(host)
    worker_on(host).answers["Join"] = [NotSupportedHere("no VXLAN", hint="Load it.")]
    result = host.swarmnet(*INIT.split(), "--autolock")
    assert (result.status, "SWMKEY-1-x" in result.out) == (1, True)
    assert "its worker failed to join: no VXLAN\nLoad it.\n" in result.err
    assert result.err.endswith("join-token -q worker | swarmnet swarm join --worker --token - m1:2378\n")
    assert "for-workers" not in result.err


def test_plain_init_says_how_to_run_tasks(host: Host) -> None:
    manager_on(host)
    assert "--with-worker" in host.swarmnet("swarm", "init").err


def test_worker_joins_by_the_same_address_as_the_manager(host: Host) -> None:
    _, worker = manager_on(host), worker_on(host)
    assert host.swarmnet("swarm", "join", "--with-worker", "--token", "for-managers", "private").status == 0
    assert list(worker.requests["Join"][0].addresses) == ["private:2378", "m1:2378"]


@pytest.mark.parametrize(
    ("line", "joins"),
    [(INIT, True), (JOIN, True), (f"{INIT} --autolock", False), (JOIN.replace("for-managers", "x"), False)],
)
def test_worker_joins_an_existing_swarm_unless_another_was_asked_for(host, line, joins):
    manager, worker = manager_on(host), worker_on(host)
    manager.answers["Init"] = manager.answers["Join"] = [FailedPrecondition("in a swarm")]
    manager.answers["GetInfo"] = [local.LocalInfo(state="active", node_id="m")]
    manager.answers["GetJoinTokens"][0].manager = "for-managers"
    result = host.swarmnet(*line.split())
    assert (result.status, len(worker.requests["Join"])) == ((0, 1) if joins else (1, 0))
    assert joins or f"`swarmnet {INIT}`" in result.err
