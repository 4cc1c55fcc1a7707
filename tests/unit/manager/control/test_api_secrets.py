"""Secret RPCs. Secret data is stored but never returned."""

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, Conflict, InUse, InvalidArgument, NotFound
from swarmnet.core.limits import MAX_SECRET_BYTES
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store

PASSWORD = b"correct horse"


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(swarm: Store) -> Control:
    return make_api(swarm, FakeManagers())


async def create(api: Control, name: str = "password", data: bytes = PASSWORD, request_id: str = "") -> str:
    request = control.CreateSecretRequest(name=name, data=data, request_id=request_id)
    return (await api.CreateSecret(request, NO_CONTEXT)).id


async def test_no_response_contains_the_data(api: Control, swarm: Store) -> None:
    created = await create(api)
    secret = await api.GetSecret(control.GetRequest(ref="password"), NO_CONTEXT)
    listed = await api.ListSecrets(control.ListRequest(), NO_CONTEXT)
    assert (secret.meta.id, secret.name) == (created, "password")
    assert PASSWORD not in secret.SerializeToString() + listed.SerializeToString()
    kept = swarm.state.get(store.SecretData, created)
    assert kept is not None
    assert kept.data == PASSWORD


async def test_removed_secret_is_scheduled_for_erasure(api: Control, swarm: Store) -> None:
    created = await create(api)
    before = swarm.state.erased_index
    await api.RemoveSecret(control.GetRequest(ref="password"), NO_CONTEXT)
    assert swarm.state.get(store.SecretData, created) is None
    assert swarm.state.erased_index == swarm.state.index > before
    with pytest.raises(NotFound, match="no such secret: password"):
        await api.GetSecret(control.GetRequest(ref="password"), NO_CONTEXT)


async def test_retry_creates_one_secret_and_names_are_unique(api: Control, swarm: Store) -> None:
    assert await create(api, request_id="r1") == await create(api, request_id="r1")
    assert len(list(swarm.state.all(types.Secret))) == 1
    with pytest.raises(AlreadyExists, match="secret password already exists"):
        await create(api)


@pytest.mark.parametrize("size", [0, MAX_SECRET_BYTES + 1])
async def test_data_of_a_wrong_size_is_refused(api: Control, size: int) -> None:
    with pytest.raises(InvalidArgument, match=f"1 to {MAX_SECRET_BYTES} bytes long, not {size}"):
        await create(api, data=bytes(size))


async def test_secret_or_config_in_use_cannot_be_removed(api: Control, swarm: Store) -> None:
    await create(api)
    await api.CreateConfig(control.CreateConfigRequest(name="site", data=b"x"), NO_CONTEXT)
    spec = types.ServiceSpec(
        name="db",
        image="host",
        secrets=[types.FileReference(id="password")],
        configs=[types.FileReference(id="site", target="/run/site")],
    )
    await api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)
    with pytest.raises(InUse, match="secret password is in use by service db"):
        await api.RemoveSecret(control.GetRequest(ref="password"), NO_CONTEXT)
    with pytest.raises(InUse, match="config site is in use by service db"):
        await api.RemoveConfig(control.GetRequest(ref="site"), NO_CONTEXT)


async def test_update_changes_labels_but_not_data(api: Control, swarm: Store) -> None:
    created = await create(api)
    same = control.UpdateSecretRequest(ref="password", labels={"a": "b"}, data=PASSWORD, request_id="r1")
    await api.UpdateSecret(same, NO_CONTEXT)
    await api.UpdateSecret(same, NO_CONTEXT)  # a retry
    for data in (b"other", b""):
        with pytest.raises(InvalidArgument, match="only updates to Labels are allowed") as refused:
            await api.UpdateSecret(control.UpdateSecretRequest(ref=created, data=data), NO_CONTEXT)
        assert "correct" not in str(refused.value)

    secret = await api.GetSecret(control.GetRequest(ref=created), NO_CONTEXT)

    assert dict(secret.labels) == {"a": "b"}
    late = control.UpdateSecretRequest(ref=created, version=secret.meta.version - 1)
    with pytest.raises(Conflict, match="update out of sequence"):
        await api.UpdateSecret(late, NO_CONTEXT)
