"""A repeated call has its own result whatever became of its object, and stale or inexact calls miss."""

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Conflict, NotFound, OutcomeUnknown

SPEC = types.ServiceSpec(name="mine", image="host", command=["true"])
CREATES = {
    "Service": control.CreateServiceRequest(spec=SPEC),
    "Network": control.CreateNetworkRequest(name="mine"),
    "Config": control.CreateConfigRequest(name="mine", data=b"1"),
    "Secret": control.CreateSecretRequest(name="mine", data=b"1"),
}
UPDATES = {
    "UpdateService": ("Service", {"spec": {"name": "mine", "image": "host", "command": ["false"]}}),
    "ScaleService": ("Service", {"replicas": 3}),
    "UpdateNetwork": ("Network", {"policy": "learn"}),
    "UpdateConfig": ("Config", {"labels": {"a": "1"}}),
    "UpdateSecret": ("Secret", {"labels": {"a": "1"}}),
}


class Api:
    def __init__(self):
        self.store = make_swarm()
        self._api = make_api(self.store, FakeManagers())

    def call(self, rpc, request):
        return getattr(self._api, rpc)(request, NO_CONTEXT)

    async def create(self, kind):
        return self.store.state.get(
            getattr(types, kind), (await self.call(f"Create{kind}", CREATES[kind])).id
        )

    async def replace(self, kind):
        await self.call(f"Remove{kind}", control.GetRequest(ref="mine"))
        return await self.create(kind)

    def is_unchanged(self, stored):
        return self.store.state.get(type(stored), stored.meta.id) == stored


@pytest.fixture
def api():
    return Api()


def update(rpc, **more):
    return getattr(control, f"{rpc}Request")(ref="mine", **UPDATES[rpc][1], **more)


@pytest.mark.parametrize("rpc", UPDATES)
async def test_repeated_update_has_its_own_result_and_spares_the_successor(api, rpc):
    kind, request = UPDATES[rpc][0], update(rpc, request_id="first")
    await api.create(kind)
    first = await api.call(rpc, request)
    successor = await api.replace(kind)
    assert await api.call(rpc, request) == first
    assert api.is_unchanged(successor)
    await api.call(f"Remove{kind}", control.GetRequest(ref="mine"))
    assert await api.call(rpc, request) == first
    api.store.state.restore(api.store.state.freeze()())
    with pytest.raises(OutcomeUnknown, match="was applied"):
        await api.call(rpc, request)


async def test_repeated_update_does_not_return_another_writers_version(api):
    await api.create("Service")
    first = await api.call("UpdateService", update("UpdateService", request_id="first"))
    await api.call("ScaleService", update("ScaleService"))
    again = await api.call("UpdateService", update("UpdateService", request_id="first"))
    assert again.service.service == first.service.service
    with pytest.raises(Conflict):
        await api.call("UpdateService", update("UpdateService", version=again.service.service.meta.version))


@pytest.mark.parametrize("kind", ["Service", "Network", "Config"])
async def test_repeated_create_is_not_refused_for_its_successors_name(api, kind):
    request = type(CREATES[kind])(request_id="first")
    request.MergeFrom(CREATES[kind])
    first = await api.call(f"Create{kind}", request)
    successor = await api.replace(kind)
    assert (await api.call(f"Create{kind}", request)).id == first.id != successor.meta.id


@pytest.mark.parametrize("kind", CREATES)
async def test_removal_honours_its_version(api, kind):
    old, new = await api.create(kind), await api.replace(kind)
    with pytest.raises(Conflict):
        await api.call(f"Remove{kind}", control.GetRequest(ref="mine", version=old.meta.version))
    assert api.is_unchanged(new)
    await api.call(f"Remove{kind}", control.GetRequest(ref="mine", version=new.meta.version))
    assert not api.is_unchanged(new)


async def test_scaling_and_node_removal_honour_their_version(api):
    service, node = await api.create("Service"), api.store.state.get(types.Node, "node-w2")
    with pytest.raises(Conflict):
        await api.call("ScaleService", update("ScaleService", version=service.meta.version + 1))
    with pytest.raises(Conflict):
        await api.call("RemoveNode", control.RemoveNodeRequest(ref="w2", version=node.meta.version + 1))
    assert api.is_unchanged(service)
    assert api.is_unchanged(node)


@pytest.mark.parametrize("kind", CREATES)
async def test_exact_lookup_takes_whole_ids_and_names_but_no_prefix(api, kind):
    stored = await api.create(kind)
    prefix = stored.meta.id[:9]
    for ref, exact in ((prefix, False), (stored.meta.id, True), ("mine", True)):
        await api.call(f"Get{kind}", control.GetRequest(ref=ref, exact=exact))
    calls = [(f"{verb}{kind}", control.GetRequest(ref=prefix, exact=True)) for verb in ("Get", "Remove")]
    calls.append((f"List{kind}s", control.ListRequest(names=[prefix], exact=True)))
    for rpc, (of_kind, fields) in UPDATES.items():
        calls += [(rpc, getattr(control, f"{rpc}Request")(ref=prefix, exact=True, **fields))] * (
            of_kind == kind
        )
    for rpc, request in calls:
        with pytest.raises(NotFound):
            await api.call(rpc, request)
    assert api.is_unchanged(stored)
