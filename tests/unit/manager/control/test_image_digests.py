"""The managers record one digest for all tasks of a service."""

from __future__ import annotations

from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_2, V0_3
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import jobs

ONE, TWO = (f"sha256:{each * 64}" for each in "12")
IMAGE = "registry.test/app:1"


class Swarm:
    """The control API, with a table in place of the registries."""

    def __init__(self) -> None:
        self.store = make_swarm()
        self.api = make_api(self.store, FakeManagers())
        self.tags = {IMAGE: ONE}
        self.users: list[str] = []
        self.set_version(V0_3)

    def set_version(self, version: int) -> None:
        state = self.store.state
        local.edit(
            state,
            types.Cluster,
            state.cluster().meta.id,
            lambda each: setattr(each, "cluster_version", version),
        )

    def add_capabilities(self, node: str, **fields: Any) -> None:
        added = types.NodeCapabilities(**fields)
        local.edit(self.store.state, types.Node, node, lambda each: each.capabilities.MergeFrom(added))

    async def resolve(self, image: str, auth: types.RegistryAuth) -> str:
        self.users.append(auth.username)
        if image not in self.tags:
            raise FailedPrecondition("not found")
        return self.tags[image]

    async def create(self, image: str = IMAGE, **fields: Any) -> str:
        spec = types.ServiceSpec(name="app", image=image, image_digest="ignored")
        await self.api.CreateService(control.CreateServiceRequest(spec=spec, **fields), NO_CONTEXT)
        return (
            await self.api.GetService(control.GetRequest(ref="app"), NO_CONTEXT)
        ).service.spec.image_digest

    async def update(self, image: str = IMAGE, **fields: Any) -> tuple[str, int, int]:
        """Return the new digest, the spec version and the number of warnings."""
        request = control.UpdateServiceRequest(
            ref="app", spec=types.ServiceSpec(name="app", image=image), **fields
        )
        response = await self.api.UpdateService(request, NO_CONTEXT)
        service = response.service.service
        return service.spec.image_digest, service.spec_version, len(response.warnings)


@pytest.fixture
def swarm(monkeypatch: pytest.MonkeyPatch) -> Swarm:
    made = Swarm()
    monkeypatch.setattr(jobs, "resolve", made.resolve)
    return made


async def test_digest_changes_only_on_request_and_rolls_back(swarm: Swarm) -> None:
    assert await swarm.create() == ONE
    assert await swarm.update(resolve_image=True) == (ONE, 1, 0)
    swarm.tags[IMAGE] = TWO
    assert await swarm.update() == (ONE, 1, 0)
    assert await swarm.update(resolve_image=True) == (TWO, 2, 0)
    swarm.tags.clear()
    assert await swarm.update(resolve_image=True) == (TWO, 2, 1)
    assert await swarm.update("host") == ("", 3, 0)
    back = await swarm.api.RollbackService(control.GetRequest(ref="app"), NO_CONTEXT)
    assert back.service.spec.image_digest == ONE


async def test_stored_credentials_go_only_to_their_registry(swarm: Swarm) -> None:
    await swarm.create(registry_auth=types.RegistryAuth(username="me"))
    await swarm.update(resolve_image=True)
    with pytest.raises(FailedPrecondition, match="cannot be pulled: not found"):
        await swarm.update("other.test/app")
    assert swarm.users == ["me", "me", ""]


async def test_given_digest_needs_no_lookup(swarm: Swarm) -> None:
    assert (await swarm.create(f"{IMAGE}@{TWO}"), swarm.users) == (TWO, [])


async def test_loaded_image_is_not_looked_up(swarm: Swarm) -> None:
    swarm.add_capabilities("node-w1", images=[IMAGE])
    assert (await swarm.create(), swarm.users) == ("", [])


async def test_engines_keep_using_their_local_images(swarm: Swarm) -> None:
    for node in ("node-w1", "node-w2"):
        swarm.add_capabilities(node, executors=["docker"])
    assert (await swarm.create(), swarm.users) == ("", [])


async def test_nothing_is_pulled_while_older_nodes_remain(swarm: Swarm) -> None:
    swarm.set_version(V0_2)
    with pytest.raises(FailedPrecondition, match="no node has the image"):
        await swarm.create()
