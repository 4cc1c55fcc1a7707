"""Image RPCs: listing, loading, and protection of images in use."""

from collections.abc import Collection

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import edit, put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import Image, ImageLoad, ImagePortion, NodeImages, PrunedImages
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store


class Nodes:
    """Fake nodes with the images `web:latest` and `old`. Removing `old` fails, and w2 ignores chunks."""

    def __init__(self) -> None:
        self.removed: list[tuple[str, str]] = []
        self.silent = ""

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        query = question.images
        if query.remove == "old":
            return {id_: dispatcher.Answer(error="it is busy") for id_ in node_ids}
        if query.HasField("portion"):
            load = NodeImages(load=ImageLoad(received=len(query.portion.data)))
            return {
                id_: dispatcher.Answer(error="silent") if id_ == "node-w2" else dispatcher.Answer(images=load)
                for id_ in node_ids
            }
        self.removed += [(id_, query.remove) for id_ in node_ids if query.remove]
        images = NodeImages(
            images=[Image(name="web:latest", id="sha256:abcd01"), Image(name="old", id="sha256:abcd23")]
        )
        silent = dispatcher.Answer(error="silent")
        return {id_: silent if id_ == self.silent else dispatcher.Answer(images=images) for id_ in node_ids}


@pytest.fixture
def nodes() -> Nodes:
    return Nodes()


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(nodes: Nodes, swarm: Store) -> Control:
    """The API with two workers and a task on w1 that runs `web`."""
    edit(swarm.state, types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_READY))
    task = types.Task(meta=types.Meta(id="t"), service_id="svc-web", slot=1, node_id="node-w1")
    task.state = types.TASK_STATE_RUNNING
    task.spec.image = "web"
    put(swarm.state, task)
    return make_api(swarm, FakeManagers(), nodes.ask)


async def remove(api: Control, name: str, node: str = "") -> None:
    await api.RemoveImage(control.ImageRequest(ref=name, node=node), NO_CONTEXT)


async def test_images_are_listed_with_their_node_and_tasks(api: Control) -> None:
    answer = await api.ListImages(control.ListImagesRequest(), NO_CONTEXT)
    assert [(each.name, each.hostname, list(each.tasks)) for each in answer.images] == [
        ("old", "w1", []),
        ("old", "w2", []),
        ("web:latest", "w1", ["web.1"]),
        ("web:latest", "w2", []),
    ]


async def test_image_in_use_on_any_node_is_removed_nowhere(api: Control, nodes: Nodes) -> None:
    with pytest.raises(InUse, match=r"image web is in use by web\.1"):
        await remove(api, "web")
    with pytest.raises(NotFound, match="no such image: nope"):
        await remove(api, "nope")
    with pytest.raises(
        FailedPrecondition, match="image old was not removed from w1: it is busy; w2: it is busy"
    ):
        await remove(api, "old")
    assert nodes.removed == []
    await remove(api, "web", "w2")
    assert nodes.removed == [("node-w2", "web:latest")]


async def test_removal_names_an_unresponsive_node(api: Control, nodes: Nodes) -> None:
    nodes.silent = "node-w1"
    with pytest.raises(FailedPrecondition, match="no response from node w1: silent"):
        await remove(api, "web")
    assert nodes.removed == [("node-w2", "web:latest")]


async def test_list_and_removal_name_a_node_that_is_down(api: Control, swarm: Store, nodes: Nodes) -> None:
    edit(swarm.state, types.Node, "node-w1", lambda node: setattr(node, "state", types.NODE_STATE_DOWN))
    nodes.silent = "node-w1"
    listed = await api.ListImages(control.ListImagesRequest(), NO_CONTEXT)
    assert listed.warnings == ["no response from node w1: silent"]
    with pytest.raises(FailedPrecondition, match="no response from node w1: silent"):
        await remove(api, "web")
    assert nodes.removed == [("node-w2", "web:latest")]


async def test_image_of_a_rollback_target_cannot_be_removed(api: Control, swarm: Store) -> None:
    def update(service: types.Service) -> None:
        service.previous_spec.image, service.spec.image = "web", "web:2"
        service.update_status.state = types.UPDATE_STATE_UPDATING

    edit(swarm.state, types.Service, "svc-web", update)
    edit(swarm.state, types.Task, "t", lambda task: setattr(task, "state", types.TASK_STATE_SHUTDOWN))
    with pytest.raises(InUse, match=r"image web is in use by web\.1"):
        await remove(api, "web")


async def test_a_task_that_outlives_its_service_is_named_by_its_id(api: Control, swarm: Store) -> None:
    edit(swarm.state, types.Task, "t", lambda task: setattr(task, "service_id", "gone"))
    with pytest.raises(InUse, match=r"image web is in use by t\b"):
        await remove(api, "web")


async def test_chunk_is_sent_to_the_named_nodes(api: Control) -> None:
    request = control.LoadImageRequest(portion=ImagePortion(load_id="a", data=b"xyz"), nodes=["w1", "w2"])
    results = (await api.LoadImage(request, NO_CONTEXT)).nodes
    assert [(each.hostname, each.load.received, each.unheard) for each in results] == [
        ("w1", 3, ""),
        ("w2", 0, "silent"),
    ]


@pytest.mark.parametrize(
    "request_",
    [
        control.LoadImageRequest(portion=ImagePortion(load_id="a")),
        control.LoadImageRequest(portion=ImagePortion(), nodes=["w1"]),
        control.LoadImageRequest(portion=ImagePortion(load_id="a", data=bytes((1 << 20) + 1)), nodes=["w1"]),
    ],
)
async def test_invalid_chunk_is_rejected(api: Control, request_: control.LoadImageRequest) -> None:
    with pytest.raises(InvalidArgument, match="an image chunk needs"):
        await api.LoadImage(request_, NO_CONTEXT)


async def test_missing_tag_means_latest(api: Control) -> None:
    with pytest.raises(FailedPrecondition, match="it is busy"):  # found as `old`
        await remove(api, "old:latest")


async def test_image_is_removed_by_a_unique_id_prefix(api: Control, nodes: Nodes) -> None:
    for ref, error in (("abcd0", InUse), ("abcd", InvalidArgument), ("ab", NotFound), ("sha256:", NotFound)):
        with pytest.raises(error):
            await remove(api, ref)
    await remove(api, "sha256:abcd01", "w2")
    assert nodes.removed == [("node-w2", "web:latest")]


async def test_prune_reports_each_node(swarm: Store) -> None:
    async def ask(node_ids: Collection[str], question: dispatcher.Question) -> dict[str, dispatcher.Answer]:
        assert question.images.prune.all
        return {
            id_: dispatcher.Answer(images=NodeImages(pruned=PrunedImages(names=["a"]))) for id_ in node_ids
        }

    request = control.PruneImagesRequest(nodes=["w1"], all=True)
    answer = await make_api(swarm, FakeManagers(), ask).PruneImages(request, NO_CONTEXT)
    assert [(each.hostname, each.names) for each in answer.nodes] == [("w1", ["a"])]


async def test_prune_names_silent_workers(api: Control, nodes: Nodes) -> None:
    nodes.silent = "node-w1"
    (silent,) = (await api.PruneImages(control.PruneImagesRequest(), NO_CONTEXT)).errors
    assert "w1: silent" in silent


@pytest.mark.parametrize(
    ("current", "previous", "purposes"),
    [("web:2", "web", ["a rollback"]), ("web", "web", ["new tasks"]), ("web:2", "", [])],
)
async def test_removal_warns_of_services_that_need_the_image(
    api: Control, swarm: Store, current: str, previous: str, purposes: list[str]
) -> None:
    def update(service: types.Service) -> None:
        service.spec.image, service.previous_spec.image = current, previous

    edit(swarm.state, types.Service, "svc-web", update)
    answer = await api.RemoveImage(control.ImageRequest(ref="abcd01", node="w2"), NO_CONTEXT)
    assert answer.warnings == [
        f"service web needs image web for {each}; it must be loaded again" for each in purposes
    ]
