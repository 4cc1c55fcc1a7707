"""A request id repeats only the same call, and does not choose the id of a service."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import id_of_request, service_mark
from swarmnet.core.schema import new_state
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.store import Store

ID = "mine-1"


def spec(name: str = "new", **fields: Any) -> types.ServiceSpec:
    return types.ServiceSpec(name=name, image="host", command=["true"], **fields)


def auth(password: str) -> types.RegistryAuth:
    return types.RegistryAuth(username="me", password=password)


CALLS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "CreateNetwork": ({"name": "new"}, {"options": {"encrypted": ""}}),
    "CreateConfig": ({"name": "new", "data": b"1"}, {"data": b"2"}),
    "CreateSecret": ({"name": "new", "data": b"1"}, {"data": b"2"}),
    "CreateService": ({"spec": spec()}, {"spec": spec("other")}),
    "UpdateConfig": ({"ref": "old", "labels": {"a": "1"}}, {"labels": {"a": "2"}}),
    "UpdateSecret": ({"ref": "old", "labels": {"a": "1"}}, {"labels": {"a": "2"}}),
    "UpdateService": ({"ref": "old", "spec": spec("old", env=["A=1"])}, {"spec": spec("old", env=["A=2"])}),
    "UpdateServiceImage": ({"ref": "web", "image": "web:2"}, {"image": "web:3"}),
    "UpdateNode": ({"ref": "w1", "labels": {"a": "1"}}, {"ref": "w2"}),
    "ScaleService": ({"ref": "old", "replicas": 2}, {"replicas": 3}),
    "UpdateNetwork": ({"ref": "front", "policy": "off"}, {"ref": "plain"}),
    "UpdateCluster": ({"task_history": 7}, {"task_history": 8}),
    "RotateRootCertificate": ({}, {"certificate_lifetime": {"seconds": 86400}}),
    "NoteRefusals": ({"refusals": [{"count": 1}]}, {"refusals": [{"count": 2}]}),
}
"""For each rpc a request, and a change that makes it a different call."""
CREATES = [name for name in CALLS if name.startswith("Create")]


async def call(swarm: Store, rpc: str, request_id: str = ID, **changes: Any) -> Any:
    request = getattr(control, f"{rpc}Request")(**CALLS[rpc][0] | changes, request_id=request_id)
    return await getattr(make_api(swarm, FakeManagers()), rpc)(request, NO_CONTEXT)


def give_id_key(swarm: Store, key: bytes) -> None:
    local.edit(swarm.state, store.ClusterSecrets, "cluster", lambda held: setattr(held, "id_key", key))


def next_leader(swarm: Store, *, request_ids: bool = True) -> Store:
    """Return a manager that starts from a snapshot."""
    snapshot = store.Snapshot.FromString(swarm.state.freeze()())
    if not request_ids:
        snapshot.ClearField("requests")
    other = Store(new_state())
    other.attach(local.LocalRaft(other))
    other.state.restore(snapshot.SerializeToString())
    return other


@pytest.fixture
async def swarm() -> Store:
    """A swarm with a config, a secret and a service called `old`."""
    made, root = make_swarm(), Authority.create("cluster", datetime.now(UTC))
    public = types.Cluster(root_certificate_pem=root.root_pem.decode())
    private = store.ClusterSecrets(root_key_pem=root.key_pem.reveal())
    local.edit(made.state, types.Cluster, "cluster", lambda cluster: cluster.MergeFrom(public))
    local.edit(made.state, store.ClusterSecrets, "cluster", lambda held: held.MergeFrom(private))
    local.edit(made.state, types.Network, "net-front", lambda each: each.options.update(policy="learn"))
    local.edit(made.state, types.Node, "node-w1", lambda each: each.capabilities.images.append("web:2"))
    local.edit(made.state, types.Service, "svc-web", lambda each: setattr(each.spec, "image", "web:1"))
    await call(made, "CreateConfig", "", name="old")
    await call(made, "CreateSecret", "", name="old")
    await call(made, "CreateService", "", spec=spec("old"))
    return made


def test_every_rpc_with_a_request_id_is_covered() -> None:
    methods = control.DESCRIPTOR.services_by_name["Control"].methods
    assert {each.name for each in methods if "request_id" in each.input_type.fields_by_name} == set(CALLS)


@pytest.mark.parametrize("rpc", CALLS)
async def test_a_request_id_repeats_only_the_same_call(swarm: Store, rpc: str) -> None:
    first = await call(swarm, rpc)
    for leader in (swarm, next_leader(swarm)):
        versions = [leader.state.table_version(kind) for kind in (types.Event, types.Cluster)]
        assert await call(leader, rpc) == first
        with pytest.raises(InvalidArgument, match="already used"):
            await call(leader, rpc, **CALLS[rpc][1])
        for other in CALLS.keys() - {rpc}:
            with pytest.raises(InvalidArgument, match="already used"):
                await call(leader, other)
        assert [leader.state.table_version(kind) for kind in (types.Event, types.Cluster)] == versions


@pytest.mark.parametrize("rpc", CREATES)
async def test_a_create_repeated_after_a_change_returns_its_first_result(swarm: Store, rpc: str) -> None:
    changes = {"CreateService": {"spec": spec(env=["A=1"])}, "CreateNetwork": {"policy": "learn"}}
    first = await call(swarm, rpc)
    local.set_version(swarm.state, CURRENT)
    await call(swarm, rpc.replace("Create", "Update"), "", ref="new", **changes.get(rpc, {}))
    has_keyed_id = first.id != id_of_request(ID, b"")
    for leader in (swarm, next_leader(swarm, request_ids=not has_keyed_id)):
        assert await call(leader, rpc) == first


@pytest.mark.parametrize("rpc", ["CreateService", "UpdateService"])
async def test_other_registry_credentials_make_a_different_call(swarm: Store, rpc: str) -> None:
    first = await call(swarm, rpc, registry_auth=auth("1"))
    assert await call(swarm, rpc, registry_auth=auth("1")) == first
    with pytest.raises(InvalidArgument, match="already used"):
        await call(swarm, rpc, registry_auth=auth("2"))


async def test_of_two_concurrent_calls_with_one_id_the_second_is_refused(
    swarm: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    both_decided, propose = asyncio.Barrier(2), local.LocalRaft.propose

    async def delayed(raft: local.LocalRaft, command: bytes) -> object:
        await both_decided.wait()
        return await propose(raft, command)

    monkeypatch.setattr(local.LocalRaft, "propose", delayed)
    calls = (call(swarm, rpc) for rpc in ("CreateSecret", "UpdateConfig"))
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert sorted(isinstance(each, InvalidArgument) for each in outcomes) == [False, True]


async def test_a_forgotten_id_finds_its_object_and_lets_a_different_call_create_one(swarm: Store) -> None:
    plain = await call(swarm, "CreateNetwork")
    leader = next_leader(swarm, request_ids=False)
    assert await call(leader, "CreateNetwork") == plain
    safe = await call(leader, "CreateNetwork", name="safe", options={"encrypted": ""})
    network = leader.state.get(types.Network, safe.id)
    assert network is not None
    assert (network.name, network.encrypted) == ("safe", True)


async def test_a_removed_secret_is_not_reported_as_created_again(swarm: Store) -> None:
    await call(swarm, "CreateSecret")
    await make_api(swarm, FakeManagers()).RemoveSecret(control.GetRequest(ref="new"), NO_CONTEXT)
    with pytest.raises(InvalidArgument, match="already used"):
        await call(swarm, "CreateSecret", data=b"2")


async def test_the_state_keeps_no_digest_of_a_secret() -> None:
    swarms = make_swarm(), make_swarm()
    for each, data in zip(swarms, (b"1", b"2"), strict=True):
        await call(each, "CreateSecret", data=data)
    assert swarms[0].state.request_digest(ID) == swarms[1].state.request_digest(ID) != b""


async def test_a_caller_cannot_choose_the_id_of_a_service() -> None:
    colliding = ("case-49169739640505", "case-41752905980215")
    assert len({service_mark(id_of_request(each, b"")) for each in colliding}) == 1
    marks = set()
    for key in (bytes(32), bytes(range(32))):
        swarm = make_swarm()
        give_id_key(swarm, key)
        for request_id in colliding:
            marks.add(
                service_mark((await call(swarm, "CreateService", request_id, spec=spec(request_id))).id)
            )
    assert len(marks) == 4
