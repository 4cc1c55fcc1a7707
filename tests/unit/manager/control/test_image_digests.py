"""The managers record one digest for all tasks of a service."""

from collections.abc import Collection
from typing import Any

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, create_service, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import V0_9
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import jobs

ONE, TWO = (f"sha256:{each * 64}" for each in "12")
IMAGE = "registry.test/app:1"


class Swarm:
    """The control API, with a table in place of the registries."""

    def __init__(self) -> None:
        self.store = make_swarm()
        self.api = make_api(self.store, FakeManagers(), self.ask)
        self.down = False
        self.platforms: tuple[str, ...] = ("linux/arm64",)
        self.pulled: dict[str, str] = {}
        self.loaded: dict[str, tuple[str, int]] = {}
        self.warnings: list[str] = []
        self.tags = {IMAGE: ONE}
        self.users: list[str] = []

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

    async def ask(self, nodes: Collection[str], _: dispatcher.Question) -> dict[str, dispatcher.Answer]:
        answers = {each: dispatcher.Answer() for each in nodes}
        for node in answers.keys() & self.pulled.keys():
            answers[node].images.images.add(name=f"{IMAGE}@{self.pulled[node]}")
        for node in answers.keys() & self.loaded.keys():
            id_, at = self.loaded[node]
            answers[node].images.images.add(name=IMAGE, id=id_, loaded_at={"seconds": at})
        return answers

    def spec(self, name: str = "app") -> types.ServiceSpec:
        return next(each.spec for each in self.store.state.all(types.Service) if each.spec.name == name)

    async def resolve(self, image: str, auth: types.RegistryAuth, known: Collection[str]) -> jobs.Resolved:
        if self.down:
            raise jobs.RegistryDown("status 503")
        self.users.append(auth.username)
        if image not in self.tags:
            raise FailedPrecondition("not found")
        return jobs.Resolved(self.tags[image], () if self.tags[image] in known else self.platforms)

    async def create(self, image: str = IMAGE, name: str = "app", **fields: Any) -> str:
        spec = types.ServiceSpec(name=name, image=image, image_digest="ignored", image_platforms=["ignored"])
        response = await self.api.CreateService(control.CreateServiceRequest(spec=spec, **fields), NO_CONTEXT)
        self.warnings = list(response.warnings)
        return self.spec(name).image_digest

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


async def test_given_digest_needs_the_registry_only_for_platforms(swarm: Swarm) -> None:
    image = f"{IMAGE}@{TWO}"
    assert (await swarm.create(image), swarm.warnings) == (TWO, [])
    swarm.tags[image] = TWO
    await swarm.create(image, "second")
    assert swarm.spec("second").image_platforms == ["linux/arm64"]


async def test_platforms_stay_with_their_digest(swarm: Swarm) -> None:
    await swarm.create()
    await swarm.update()
    await swarm.create(name="second")
    assert swarm.spec().image_platforms == swarm.spec("second").image_platforms == ["linux/arm64"]
    swarm.tags[IMAGE], swarm.platforms = TWO, ("not/a/platform",)
    await swarm.update(resolve_image=True)
    assert not swarm.spec().image_platforms
    swarm.platforms = ("linux/amd64",)
    assert await swarm.update(resolve_image=True) == (TWO, 2, 0)


@pytest.mark.parametrize("source", ["service", "previous spec", "last lookup"])
async def test_outage_uses_a_known_digest_but_a_refusal_does_not(swarm: Swarm, source: str) -> None:
    await swarm.create()
    if source == "previous spec":
        await swarm.update("host")
    if source == "last lookup":
        await swarm.api.RemoveService(control.GetRequest(ref="app"), NO_CONTEXT)
    else:
        swarm.api = make_api(swarm.store, FakeManagers())
    swarm.tags.clear()
    with pytest.raises(FailedPrecondition, match="not found"):
        await swarm.create(name="second")
    swarm.down = True
    assert await swarm.create(name="second") == ONE
    assert swarm.warnings == [f"cannot look up image {IMAGE}: status 503. Using the last known digest, {ONE}"]


async def test_outage_uses_a_copy_on_which_all_workers_agree(swarm: Swarm) -> None:
    swarm.down = True
    for pulled in ({"node-w1": TWO}, {"node-w1": TWO, "node-w2": ONE}):
        swarm.pulled = pulled
        with pytest.raises(FailedPrecondition, match="status 503"):
            await swarm.create()
    swarm.pulled["node-w2"] = TWO
    assert (await swarm.create(), len(swarm.warnings)) == (TWO, 1)


async def test_loaded_image_is_not_looked_up(swarm: Swarm) -> None:
    swarm.add_capabilities("node-w1", images=[IMAGE])
    assert (await swarm.create(), swarm.users) == ("", [])


async def create_from_loaded_image(swarm: Swarm) -> None:
    swarm.set_version(V0_9)
    for node in ("node-w1", "node-w2"):
        swarm.add_capabilities(node, images=[IMAGE], architecture="x86_64")
        local.edit(swarm.store.state, types.Node, node, lambda e: setattr(e, "state", types.NODE_STATE_READY))
        swarm.loaded[node] = ONE, 1
    await swarm.create()


@pytest.mark.parametrize(
    ("loaded", "fields", "version", "warnings"),
    [
        ({"node-w1": (ONE, 5), "node-w2": (ONE, 6)}, {}, 1, 0),
        ({"node-w1": (TWO, 5), "node-w2": (TWO, 6)}, {}, 2, 0),
        ({"node-w1": (ONE, 1), "node-w2": (TWO, 6)}, {}, 2, 1),
        ({"node-w1": (TWO, 5), "node-w2": (TWO, 6)}, {"use_engine_copies": True}, 1, 0),
        ({"node-w1": (ONE, 1)}, {}, 1, 0),
        ({}, {}, 1, 1),
    ],
    ids=["same build", "new build", "on one node", "not asked to look", "one answer", "no answer"],
)
async def test_deploy_runs_the_build_that_was_loaded_last(swarm, loaded, fields, version, warnings):
    await create_from_loaded_image(swarm)
    swarm.loaded = loaded
    assert await swarm.update(resolve_image=True, **fields) == ("", version, warnings)


async def test_tasks_are_replaced_again_once_the_other_nodes_have_the_new_build(swarm: Swarm) -> None:
    await create_from_loaded_image(swarm)
    for node, expected in (("node-w1", ("", 2, 1)), ("node-w2", ("", 3, 0))):
        swarm.loaded[node] = TWO, 5
        assert await swarm.update(resolve_image=True) == expected


async def test_rollback_to_a_build_that_was_replaced_is_refused(swarm: Swarm) -> None:
    await create_from_loaded_image(swarm)
    swarm.loaded = dict.fromkeys(swarm.loaded, (TWO, 5))
    await swarm.update(resolve_image=True)
    with pytest.raises(FailedPrecondition, match=r"previous build of image \S+ was replaced"):
        await swarm.api.RollbackService(control.GetRequest(ref="app"), NO_CONTEXT)


def add_engines(swarm: Swarm) -> None:
    for node in ("node-w1", "node-w2"):
        swarm.add_capabilities(node, executors=["docker"])


async def test_engines_run_the_image_that_the_tag_names_now(swarm: Swarm) -> None:
    add_engines(swarm)
    assert await swarm.create() == ONE
    swarm.tags[IMAGE] = TWO
    assert await swarm.update(resolve_image=True) == (TWO, 2, 0)


async def test_engines_use_their_copies_with_a_warning_if_the_lookup_fails(swarm: Swarm) -> None:
    add_engines(swarm)
    assert await swarm.create("local-build") == ""
    assert "run that node's copy" in swarm.warnings[0]


async def test_engines_use_their_copies_on_request(swarm: Swarm) -> None:
    add_engines(swarm)
    assert (await swarm.create(use_engine_copies=True), swarm.users) == ("", [])
    assert await swarm.update(resolve_image=True) == (ONE, 2, 0)
    assert await swarm.update(use_engine_copies=True) == (ONE, 2, 0)
    assert await swarm.update(resolve_image=True, use_engine_copies=True) == ("", 3, 0)


async def test_process_tasks_need_a_digest_despite_that_request(swarm: Swarm) -> None:
    assert await swarm.create(use_engine_copies=True) == ONE
    swarm.tags[IMAGE] = TWO
    assert await swarm.update(resolve_image=True, use_engine_copies=True) == (ONE, 1, 0)


async def test_engines_need_no_lookup_of_a_given_digest(swarm: Swarm) -> None:
    add_engines(swarm)
    assert (await swarm.create(f"{IMAGE}@{TWO}"), swarm.users) == ("", [])


async def test_option_that_needs_an_engine_warns_if_no_worker_has_one(swarm: Swarm) -> None:
    (warning,) = (await create_service(image=IMAGE, tty=True)(swarm.api)).warnings
    assert warning == "no worker has a Docker engine, and process tasks have no terminal: remove --tty"
    swarm.add_capabilities("node-w1", executors=["docker"])
    assert not (await create_service(name="second", image=IMAGE, tty=True)(swarm.api)).warnings
