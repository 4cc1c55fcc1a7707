"""A client with `update_images` changes the tag or digest of one stack's services, and nothing else."""

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT
from tests.unit.manager.control import test_clients
from tests.unit.manager.control.test_clients import ROOT

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.read_only import ReadOnlyClient
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.docker.services import sent_spec_document
from swarmnet.core.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    Unauthenticated,
)
from swarmnet.core.identity.clients import remove_all_clients
from swarmnet.core.ids import STACK_IMAGE_LABEL, STACK_LABEL
from swarmnet.host.registry import jobs
from swarmnet.manager.identity import set_caller

ONE, TWO, FOREIGN = (f"sha256:{each * 64}" for each in "123")
APP = "registry.test:5000/app"


def document(image, stack="shop", **container):
    return {
        "Name": "app",
        "Labels": {STACK_LABEL: stack, STACK_IMAGE_LABEL: image},
        "TaskTemplate": {"ContainerSpec": {"Image": image, "Args": ["serve"], "Env": ["A=1"], **container}},
    }


class Swarm(test_clients.Swarm):
    """The control API with the client `ci`, and a table in place of the registries."""

    def __init__(self):
        super().__init__()
        self.tags, self.users = {"1": ONE, "2": TWO}, []
        self.during_lookup = None

    async def resolve(self, image, auth, known):
        self.users.append(auth.username)
        action, self.during_lookup = self.during_lookup, None
        if action:
            await action(self)
        if not self.tags:
            raise jobs.RegistryDown("status 503")
        digest = image.partition("@")[2] or self.tags.get(image.rpartition(":")[2], ONE)
        return jobs.Resolved(digest, ("linux/amd64",) if digest in self.tags.values() else ())

    @property
    def service(self):
        return next(iter(self.store.state.named(types.Service, "app")), None)

    def equip(self, **capabilities):
        added = types.NodeCapabilities(**capabilities)
        for node in ("node-w1", "node-w2"):
            local.edit(self.store.state, types.Node, node, lambda each: each.capabilities.MergeFrom(added))

    def set_state(self, state):
        id_ = self.service.meta.id
        local.edit(self.store.state, types.Service, id_, lambda e: setattr(e.update_status, "state", state))

    async def deploy(self, image=f"{APP}:1", request_id="", **changes):
        set_caller(ROOT)
        parsed = service_request(document(image, **changes))
        auth = types.RegistryAuth(username="me")
        fields = {
            "spec": parsed.spec,
            "as_given": parsed.as_given,
            "registry_auth": auth,
            "request_id": request_id,
        }
        if self.service is None:
            await self.api.CreateService(control.CreateServiceRequest(**fields), NO_CONTEXT)
        else:
            await self.api.UpdateService(control.UpdateServiceRequest(ref="app", **fields), NO_CONTEXT)

    async def update(self, image=f"{APP}:2", caller=None, ref="app", **fields):
        set_caller(caller or self.ci)
        request = control.UpdateServiceImageRequest(ref=ref, image=image, **fields)
        return await self.api.UpdateServiceImage(request, NO_CONTEXT)

    async def refuses(self, error, match, *arguments, **fields):
        before = self.store.state.table_version(types.Service)
        with pytest.raises(error, match=match):
            await self.update(*arguments, **fields)
        assert self.store.state.table_version(types.Service) == before

    def events(self, action):
        return [dict(each.attributes) for each in self.store.state.all(types.Event) if each.action == action]


@pytest.fixture
async def swarm(monkeypatch):
    made = Swarm()
    monkeypatch.setattr(jobs, "resolve", made.resolve)
    made.ci = await made.make(name="ci", read_only=True, update_images="shop")
    return made


async def test_update_equals_a_deploy_of_the_new_image_and_names_the_client(swarm):
    await swarm.deploy()
    answer = await swarm.update()
    updated = swarm.service
    assert (updated.spec.image_digest, swarm.users) == (TWO, ["me", "me"])
    assert answer.service.service.sent_spec == service_request(document(f"{APP}:2")).spec
    assert sent_spec_document(updated.spec)["Labels"][STACK_IMAGE_LABEL] == f"{APP}:2"
    await swarm.deploy(f"{APP}:2")
    assert swarm.service == updated
    await swarm.deploy()
    assert swarm.service.spec == updated.previous_spec
    images = {"image.old": f"{APP}:1@{ONE}", "image.new": f"{APP}:2@{TWO}"}
    assert swarm.events("image-update") == [{"by": "ci", "client": swarm.ci.node_id, **images}]
    assert swarm.events("credentials-create") == [{"by": "root@m1", "kind": "update-images", "stack": "shop"}]


@pytest.mark.parametrize(
    ("stored", "wanted", "result"),
    [
        ("nginx:1", "docker.io/library/nginx:2", "nginx:2"),
        ("docker.io/me/web:1", "index.docker.io/me/web", "docker.io/me/web"),
        (f"{APP}:1@{ONE}", f"{APP}:2", f"{APP}:2"),
        (APP, f"{APP}@{TWO}", f"{APP}@{TWO}"),
        ("cafe:1", "cafe", "cafe:latest"),
    ],
)
async def test_repository_keeps_its_stored_spelling(swarm, stored, wanted, result):
    await swarm.deploy(stored)
    await swarm.update(wanted)
    assert swarm.service.spec.image == result


@pytest.mark.parametrize(
    ("stored", "wanted"),
    [
        *((APP, each) for each in ("host", ONE, "app", f"{APP}2", f"{APP}/x")),
        ("registry.test/app", "docker.io/registry.test/app"),
        (APP, "registry.test:5001/app"),
        ("localhost:1", "localhost:1/app"),
        ("host", "host:2"),
        ("host:1", "host"),
        (ONE, TWO),
        ("0123456789ab", "0123456789ab:2"),
    ],
)
async def test_other_repositories_are_refused_without_a_lookup(swarm, stored, wanted):
    await swarm.deploy(stored)
    swarm.users.clear()
    await swarm.refuses(PermissionDenied, "no repository|another tag", wanted)
    assert not swarm.users


async def test_malformed_references_are_refused(swarm):
    await swarm.deploy()
    for ending in (":", ":2\n", ":2?x", ":..", ":2/../x", "@", "@sha256:12", "@../x", f":{'a' * 129}"):
        await swarm.refuses(InvalidArgument, "invalid image", APP + ending)


async def test_other_stacks_plain_readers_and_stale_versions_are_refused(swarm):
    await swarm.deploy(stack="shop2")
    reader = await swarm.make(read_only=True)
    for ref in ("app", "web"):
        await swarm.refuses(PermissionDenied, "only update stack shop", ref=ref)
        await swarm.refuses(PermissionDenied, "is read-only", ref=ref, caller=reader)
    await swarm.refuses(Conflict, "sequence", caller=ROOT, version=1)
    with pytest.raises(PermissionDenied):
        await ReadOnlyClient(None).UpdateServiceImage(control.UpdateServiceImageRequest())


@pytest.mark.parametrize(
    "change",
    [
        lambda swarm: swarm.deploy(stack="other"),
        lambda swarm: swarm.deploy("other:1"),
        lambda swarm: swarm.remove("ci"),
        lambda swarm: swarm.store.transact(remove_all_clients),
    ],
    ids=["stack", "repository", "revocation", "restore"],
)
async def test_right_that_is_lost_during_the_lookup_is_not_used(swarm, change):
    await swarm.deploy()
    swarm.during_lookup = change
    with pytest.raises((PermissionDenied, Unauthenticated)):
        await swarm.update()
    assert swarm.service.spec.image_digest == ONE


async def test_same_tag_follows_the_registry_and_never_an_outdated_digest(swarm):
    await swarm.deploy()
    before = swarm.service
    await swarm.update(f"{APP}:1")
    assert swarm.service == before
    swarm.tags["1"] = TWO
    await swarm.update(f"{APP}:1")
    assert (swarm.service.spec.image_digest, swarm.service.spec_version) == (TWO, 2)
    await swarm.refuses(FailedPrecondition, "did not confirm", f"{APP}@{FOREIGN}")
    swarm.tags.clear()
    await swarm.refuses(FailedPrecondition, "503", f"{APP}:1")


async def test_loaded_image_is_not_replaced_from_docker_hub(swarm):
    swarm.equip(images=["me/web:1", "me/web:3"])
    await swarm.deploy("me/web:1")
    for image in ("me/web:2", f"me/web:1@{TWO}"):
        await swarm.refuses(FailedPrecondition, "no node has loaded", image)
    assert not (await swarm.update("me/web:3")).warnings
    assert (swarm.service.spec.image, swarm.users) == ("me/web:3", [])


async def test_reused_tag_updates_engines_too(swarm):
    swarm.equip(executors=["docker"])
    await swarm.deploy()
    swarm.tags["1"] = TWO
    assert not (await swarm.update(f"{APP}:1")).warnings
    assert swarm.service.spec.image_digest == TWO


async def test_unchanged_tag_of_a_loaded_image_gets_a_warning(swarm):
    swarm.equip(images=[f"{APP}:1"])
    await swarm.deploy()
    assert "new tag" in (await swarm.update(f"{APP}:1")).warnings[0]


async def test_failing_image_cannot_restore_a_mount_that_an_operator_removed(swarm):
    mounts = [{"Type": "bind", "Source": "/srv", "Target": "/srv"}]
    await swarm.deploy(Mounts=mounts)
    await swarm.deploy()
    await swarm.refuses(FailedPrecondition, "unfinished update")
    for state in (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED):
        swarm.set_state(state)
        await swarm.refuses(FailedPrecondition, "unfinished update", f"{APP}:1")
    swarm.set_state(types.UPDATE_STATE_COMPLETED)
    await swarm.update()
    swarm.set_state(types.UPDATE_STATE_PAUSED)
    await swarm.update(f"{APP}:3")  # its own failed update does not block it
    assert not swarm.service.previous_spec.mounts


async def test_repeat_returns_the_first_result_and_leaves_the_id_to_others(swarm):
    await swarm.deploy()
    first = await swarm.update(request_id="one")
    await swarm.deploy(request_id="one")
    assert await swarm.update(request_id="one") == first
    assert (swarm.service.spec.image_digest, len(swarm.events("image-update"))) == (ONE, 1)


async def test_renewal_keeps_the_grant_and_cannot_change_it(swarm):
    await swarm.issue(swarm.ci)
    with pytest.raises(InvalidArgument):
        await swarm.issue(swarm.ci, read_only=True, update_images="other")
    with pytest.raises(PermissionDenied):
        await swarm.make(swarm.ci, read_only=True, update_images="shop")
    with pytest.raises(InvalidArgument):
        await swarm.make(update_images="shop")
    assert [each.update_images for each in (await swarm.listed()).values()] == ["shop"]
