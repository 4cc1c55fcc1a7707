"""Tests that `docker swarm init`, `join`, `leave` and `info` use the daemons on the gateway's host."""

import pytest
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import FakeSwarm, Host

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.core.errors import FailedPrecondition

JOIN = {"JoinToken": "SWMTKN", "RemoteAddrs": ["192.0.2.1:2378"], "ListenAddr": "0.0.0.0:2377"}


def daemons(host: Host, *states: str) -> list[FakeSwarm]:
    """Start a fake manager and a fake worker in the given states."""
    fakes = [host.manager(), host.worker()]
    for fake, state in zip(fakes, states, strict=True):
        fake.answers |= {
            "GetInfo": [local.LocalInfo(state=state)],
            "Join": [local.JoinResponse()],
            "Leave": [local.LeaveResponse()],
        }
    return fakes


async def test_join_uses_the_daemon_that_is_not_in_a_swarm(host: Host) -> None:
    manager, worker = daemons(host, "active", "inactive")
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        assert (await docker.post("/swarm/join", JOIN)).status == 200
    assert worker.requests["Join"] == [local.JoinRequest(token="SWMTKN", addresses=["192.0.2.1:2378"])]
    assert not manager.requests["Join"]


@pytest.mark.parametrize(
    ("address", "status"), [("192.0.2.7", 200), ("192.0.2.7:2377", 200), ("192.0.2.8", 400), ("lo", 400)]
)
async def test_advertise_address_must_match_the_daemons(host: Host, address: str, status: int) -> None:
    manager, worker = daemons(host, "inactive", "active")
    manager.answers["Init"] = [local.InitResponse(node_id="node-m1")]
    manager.answers["GetInfo"] = [local.LocalInfo(state="inactive", advertised="192.0.2.7")]
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        for what, body in (("init", {}), ("join", JOIN)):
            answer = await docker.post(f"/swarm/{what}", body | {"AdvertiseAddr": address})
            assert answer.status == status, answer.body
            assert status == 200 or "its daemon uses 192.0.2.7" in answer.body["message"]
    assert not worker.requests["Join"]
    assert all(each.keep_address for each in manager.requests["Join"])


@pytest.mark.parametrize(("address", "status"), [("198.51.100.7", 200), ("192.0.2.7", 400)])
async def test_data_path_address_must_match_the_workers(host: Host, address: str, status: int) -> None:
    (_, worker) = daemons(host, "active", "inactive")
    info = local.LocalInfo(state="inactive", advertised="192.0.2.7", data_path="198.51.100.7")
    worker.answers["GetInfo"] = [info]
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        answer = await docker.post("/swarm/join", JOIN | {"DataPathAddr": address})
    assert answer.status == status, answer.body
    assert status == 200 or f"start swarmnet-worker with --data-path-addr {address}" in answer.body["message"]


async def test_interface_name_is_accepted_for_its_address(host: Host) -> None:
    (manager, _) = daemons(host, "inactive", "active")
    manager.answers["Init"] = [local.InitResponse(node_id="node-m1")]
    manager.answers["GetInfo"] = [local.LocalInfo(state="inactive", advertised="127.0.0.1")]
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        assert (await docker.post("/swarm/init", {"AdvertiseAddr": "lo:2377"})).status == 200


async def test_join_is_ambiguous_with_two_free_daemons(host: Host) -> None:
    fakes = daemons(host, "inactive", "inactive")
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        answer = await docker.post("/swarm/join", JOIN)
    assert (answer.status, "swarmnet swarm join --worker" in answer.body["message"]) == (400, True)
    assert not any(each.requests["Join"] for each in fakes)


async def test_leave_applies_to_daemons_in_a_swarm(host: Host) -> None:
    manager, worker = daemons(host, "locked", "inactive")
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        assert (await docker.post("/swarm/leave", force="1")).status == 200
    assert manager.requests["Leave"] == [local.LeaveRequest(force=True)]
    assert not worker.requests["Leave"]


async def test_info_on_a_worker_shows_its_membership(host: Host) -> None:
    host.worker().answers["GetInfo"] = [local.LocalInfo(state="active", node_id="node-w1")]
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        swarm = (await docker.get("/info")).body["Swarm"]
    assert (swarm["LocalNodeState"], swarm["NodeID"], swarm["ControlAvailable"]) == (
        "active",
        "node-w1",
        False,
    )


async def test_listen_address_and_data_path_port_are_not_ignored(host: Host) -> None:
    manager, _ = daemons(host, "inactive", "active")
    manager.answers["Init"] = [local.InitResponse()]
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        for body, status, warns in (
            ({"ListenAddr": "[::]:2377", "DataPathPort": 4789}, 200, False),
            ({"ListenAddr": ":5000"}, 200, True),
            ({"ListenAddr": "127.0.0.1"}, 400, False),
            ({"DataPathPort": 4242}, 200, False),
            ({"DataPathPort": 7946}, 400, False),
        ):
            answer = await docker.post("/swarm/init", body)
            assert (answer.status, "Warning" in answer.headers) == (status, warns), body
    assert [each.data_path_port for each in manager.requests["Init"]] == [0, 0, 4242]


async def test_refused_membership_changes_are_503(host: Host) -> None:
    manager, _ = daemons(host, "active", "active")
    async with serving(make_swarm(), run_dir=str(host.run_dir)) as docker:
        for rpc in ("Init", "Join", "Leave"):
            manager.answers[rpc] = [FailedPrecondition("not now")]
            answer = await docker.post(f"/swarm/{rpc.lower()}")
            assert (answer.status, answer.body) == (503, {"message": "not now"})
