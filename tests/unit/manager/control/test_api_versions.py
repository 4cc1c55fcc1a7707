"""Optimistic concurrency (an update with a stale version changes nothing), and GetTask."""

from collections.abc import Awaitable, Callable

import pytest
from google.protobuf.message import Message
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import Conflict, InvalidArgument, NotFound
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store


@pytest.fixture
def swarm() -> Store:
    made = make_swarm()
    web = made.state.get(types.Service, "svc-web")
    assert web is not None
    web.previous_spec.CopyFrom(web.spec)
    put(made.state, web)
    for id_, slot, state in (("abc1", 1, types.TASK_STATE_FAILED), ("abd2", 1, types.TASK_STATE_RUNNING)):
        put(made.state, types.Task(meta=types.Meta(id=id_), service_id="svc-web", slot=slot, state=state))
    return made


@pytest.fixture
def api(swarm: Store) -> Control:
    return make_api(swarm, FakeManagers())


Change = Callable[[Control, int], Awaitable[Message]]
CHANGES: dict[str, tuple[type[Message], Change]] = {
    "node": (
        types.Node,
        lambda api, version: api.UpdateNode(
            control.UpdateNodeRequest(ref="w1", labels={"a": "b"}, version=version), NO_CONTEXT
        ),
    ),
    "cluster": (
        types.Cluster,
        lambda api, version: api.UpdateCluster(
            control.UpdateClusterRequest(encrypt_by_default=True, version=version), NO_CONTEXT
        ),
    ),
    "rollback": (
        types.Service,
        lambda api, version: api.RollbackService(control.GetRequest(ref="web", version=version), NO_CONTEXT),
    ),
}


@pytest.mark.parametrize("what", CHANGES)
async def test_update_requires_the_current_version(api: Control, swarm: Store, what: str) -> None:
    kind, change = CHANGES[what]

    def now() -> list[Message]:
        return [type(each).FromString(each.SerializeToString()) for each in swarm.state.all(kind)]

    before = now()
    stored = next(each for each in before if getattr(each, "hostname", "w1") == "w1")
    version = stored.meta.version  # type: ignore[attr-defined]
    with pytest.raises(Conflict, match="update out of sequence"):
        await change(api, version + 1)
    assert now() == before
    await change(api, version)
    assert now() != before


CHAINS: dict[str, Callable[[Control, int], Awaitable[types.Meta]]] = {}


def chained(change: Callable[[Control, int], Awaitable[types.Meta]]) -> None:
    CHAINS[change.__name__] = change


@chained
async def node(api: Control, version: int) -> types.Meta:
    request = control.UpdateNodeRequest(ref="w1", labels={"a": str(version)}, version=version)
    return (await api.UpdateNode(request, NO_CONTEXT)).node.meta


@chained
async def rollback(api: Control, version: int) -> types.Meta:
    request = control.GetRequest(ref="web", version=version)
    return (await api.RollbackService(request, NO_CONTEXT)).service.meta


@chained
async def update(api: Control, version: int) -> types.Meta:
    spec = types.ServiceSpec(name="web", image="host", labels={"a": str(version)})
    request = control.UpdateServiceRequest(ref="web", spec=spec, version=version)
    return (await api.UpdateService(request, NO_CONTEXT)).service.service.meta


@pytest.mark.parametrize("change", CHAINS.values(), ids=CHAINS)
async def test_response_has_the_version_for_the_next_update(
    api: Control, change: Callable[[Control, int], Awaitable[types.Meta]]
) -> None:
    first = await change(api, 0)
    second = await change(api, first.version)
    assert second.version > first.version


async def test_secret_update_returns_the_new_version(api: Control) -> None:
    await api.CreateSecret(control.CreateSecretRequest(name="key", data=b"x"), NO_CONTEXT)
    request = control.UpdateSecretRequest(ref="key", labels={"a": "b"}, request_id="one")
    answers = [await api.UpdateSecret(request, NO_CONTEXT) for _ in range(2)]
    now = (await api.GetSecret(control.GetRequest(ref="key"), NO_CONTEXT)).meta.version
    assert [each.version for each in answers] == [now, now]


@pytest.mark.parametrize(
    ("ref", "id_"), [("abc1", "abc1"), ("abc", "abc1"), ("abd", "abd2"), ("web.1", "abd2")]
)
async def test_get_task_by_id_or_name(api: Control, ref: str, id_: str) -> None:
    assert (await api.GetTask(control.GetRequest(ref=ref), NO_CONTEXT)).meta.id == id_


@pytest.mark.parametrize(("ref", "error"), [("ab", InvalidArgument), ("web.2", NotFound), ("", NotFound)])
async def test_ambiguous_or_unknown_task_is_an_error(api: Control, ref: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        await api.GetTask(control.GetRequest(ref=ref), NO_CONTEXT)
