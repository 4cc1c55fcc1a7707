"""The name of a host that runs both daemons, in the gRPC API and the Docker API."""

import json

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import HERE, NO_CONTEXT, FakeManagers, make_api, make_swarm, named
from tests.unit.docker_gateway import serving

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.store import Store

MANAGER, WORKER = "node-m2", "node-w3"


def swarm(hostname: str = "m2", host_manager_id: str = MANAGER) -> Store:
    """Return a swarm in which a worker with one task runs on the host of m2."""
    store = make_swarm()
    local.put(store.state, local.node("w3", 3, hostname=hostname, host_manager_id=host_manager_id))
    local.put(store.state, types.Task(meta=types.Meta(id="t1"), service_id="svc-web", slot=1, node_id=WORKER))
    return store


def api(store: Store) -> Control:
    return make_api(store, FakeManagers({HERE: True, MANAGER: True}))


def node(store: Store, id_: str) -> types.Node:
    found = store.state.get(types.Node, id_)
    assert found is not None
    return found


async def test_labels_go_to_the_worker_and_the_role_to_the_manager() -> None:
    store = swarm()
    version = (await named("GetNode", "m2")(api(store))).node.meta.version
    await named("UpdateNode", "m2", labels={"a": "b"}, role=types.ROLE_WORKER, version=version)(api(store))
    assert (node(store, WORKER).labels, node(store, WORKER).desired_role) == ({"a": "b"}, 0)
    assert (node(store, MANAGER).labels, node(store, MANAGER).desired_role) == ({}, types.ROLE_WORKER)


async def test_tasks_are_the_workers_and_leadership_is_the_managers() -> None:
    served = api(swarm())
    listed = await served.ListTasks(control.ListTasksRequest(nodes=["m2"]), NO_CONTEXT)
    assert [each.meta.id for each in listed.tasks] == ["t1"]
    moved = await served.TransferLeadership(control.TransferLeadershipRequest(ref="m2"), NO_CONTEXT)
    assert moved.leader_id == MANAGER


@pytest.mark.parametrize(("hostname", "ref"), [("m2", WORKER), ("w3", "w3")])
async def test_reference_to_the_worker_alone_never_demotes_the_manager(hostname: str, ref: str) -> None:
    store = swarm(hostname)
    await named("UpdateNode", ref, role=types.ROLE_WORKER)(api(store))
    assert not node(store, MANAGER).desired_role


@pytest.mark.parametrize(("rpc", "flag"), [("RemoveNode", "force"), ("UpdateNode", "accept_certificate")])
async def test_removal_and_trust_need_an_id(rpc: str, flag: str) -> None:
    with pytest.raises(InvalidArgument, match=rf"{MANAGER} \(manager\), {WORKER} \(worker\)"):
        await named(rpc, "m2", **{flag: True})(api(swarm()))


@pytest.mark.parametrize("host_manager_id", ["", HERE])
async def test_worker_on_another_host_does_not_get_the_managers_name(host_manager_id: str) -> None:
    with pytest.raises(InvalidArgument, match="ambiguous"):
        await named("UpdateNode", "m2", labels={"a": "b"})(api(swarm(host_manager_id=host_manager_id)))


async def test_self_is_the_manager_that_forwarded_the_call() -> None:
    set_caller(Caller("", CallerRole.CLIENT, via=MANAGER))
    listed = await api(swarm()).ListNodes(control.ListNodesRequest(), NO_CONTEXT)
    assert [each.node.meta.id for each in listed.nodes if each.self] == [MANAGER]


@pytest.mark.parametrize(
    ("read", "written", "change", "demoted"),
    [
        ("m2", WORKER, {}, False),
        ("m2", WORKER, {"Name": ""}, False),
        ("m2", WORKER, {"Role": "worker"}, True),
        ("m2", "m2", {"Role": "worker", "Name": ""}, True),
        (WORKER, WORKER, {}, False),
        (WORKER, WORKER, {"Name": "m2"}, False),
    ],
)
async def test_docker_update_demotes_only_if_it_names_the_host(
    read: str, written: str, change: dict[str, str], demoted: bool
) -> None:
    async with serving(swarm()) as docker:
        shown = (await docker.get(f"/nodes/{read}")).body
        assert (shown["ID"], "ManagerStatus" in shown) == (WORKER, read == "m2")
        spec = shown["Spec"] | {"Labels": {"a": "b"}} | change
        answer = await docker.post(f"/nodes/{written}/update", spec, version=str(shown["Version"]["Index"]))
    assert answer.status == 200, answer.body
    assert (node(docker.store, WORKER).labels, node(docker.store, WORKER).desired_role) == ({"a": "b"}, 0)
    assert bool(node(docker.store, MANAGER).desired_role) is demoted


@pytest.mark.parametrize("ref", ["m2", MANAGER, WORKER])
async def test_docker_lists_the_tasks_of_the_host(ref: str) -> None:
    async with serving(swarm()) as docker:
        listed = await docker.get("/tasks", filters=json.dumps({"node": [ref]}))
    assert [each["ID"] for each in listed.body] == ["t1"]
