"""Volume RPCs: listing, and protection of volumes in use."""

from collections.abc import Collection

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import edit, put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import NodeVolumes, Volume
from swarmnet.core.errors import FailedPrecondition, InUse, InvalidArgument, NotFound
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.store import Store


class Nodes:
    """Fake nodes with the volumes `data` and `old`. Removing `old` fails."""

    def __init__(self) -> None:
        self.removed: list[tuple[str, str]] = []
        self.foreign: list[Volume] = []
        self.executor = ""

    async def ask(
        self, node_ids: Collection[str], question: dispatcher.Question
    ) -> dict[str, dispatcher.Answer]:
        if (name := question.volumes.remove) == "old":
            return {id_: dispatcher.Answer(error="it is busy") for id_ in node_ids}
        self.removed += [(id_, name) for id_ in node_ids if name]
        volumes = NodeVolumes(volumes=[Volume(name="data"), Volume(name="old"), *self.foreign])
        self.executor = question.volumes.executor
        return {id_: dispatcher.Answer(volumes=volumes) for id_ in node_ids}


@pytest.fixture
def nodes() -> Nodes:
    return Nodes()


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(nodes: Nodes, swarm: Store) -> Control:
    """The API with two workers and a task on w1 that mounts `data`."""
    edit(swarm.state, types.Node, "node-w2", lambda node: setattr(node, "state", types.NODE_STATE_READY))
    task = types.Task(meta=types.Meta(id="t"), service_id="svc-web", slot=1, node_id="node-w1")
    task.state = types.TASK_STATE_RUNNING
    task.spec.mounts.add(source="data", target="/data")
    put(swarm.state, task)
    return make_api(swarm, FakeManagers(), nodes.ask)


async def remove(api: Control, name: str, node: str = "") -> None:
    await api.RemoveVolume(control.VolumeRequest(ref=name, node=node), NO_CONTEXT)


async def test_volumes_are_listed_with_their_node_and_tasks(api: Control) -> None:
    answer = await api.ListVolumes(control.ListVolumesRequest(), NO_CONTEXT)
    assert [(each.name, each.hostname, list(each.tasks)) for each in answer.volumes] == [
        ("data", "w1", ["web.1"]),
        ("data", "w2", []),
        ("old", "w1", []),
        ("old", "w2", []),
    ]


async def test_list_names_an_engine_whose_volumes_are_missing_from_it(api: Control, swarm: Store) -> None:
    def lose_engine(node: types.Node) -> None:
        node.capabilities.executors[:] = ["process"]
        node.capabilities.volumes.copies.add(name="rows", docker=True)

    edit(swarm.state, types.Node, "node-w1", lose_engine)
    answer = await api.ListVolumes(control.ListVolumesRequest(), NO_CONTEXT)
    assert answer.warnings == ["no response from the Docker engine of node w1"]


async def test_only_an_unused_unambiguous_volume_is_removed(api: Control, nodes: Nodes) -> None:
    with pytest.raises(InvalidArgument, match="2 volumes are named data"):
        await remove(api, "data")
    with pytest.raises(InUse, match=r"volume data is in use by web\.1"):
        await remove(api, "data", "w1")
    with pytest.raises(NotFound, match="no such volume: nope"):
        await remove(api, "nope")
    with pytest.raises(FailedPrecondition, match="cannot remove volume old: it is busy"):
        await remove(api, "old", "w2")
    assert nodes.removed == []
    await remove(api, "data", "w2")
    assert nodes.removed == [("node-w2", "data")]


async def test_foreign_volume_is_removed_only_on_request_and_hides_no_other(
    api: Control, nodes: Nodes
) -> None:
    nodes.foreign = [Volume(name=name, executor="docker", foreign=True) for name in ("data", "its", "live")]
    nodes.foreign[-1].containers.append("shop_db.1")
    await api.RemoveVolume(control.VolumeRequest(ref="data", node="w2", removes_foreign=True), NO_CONTEXT)
    assert nodes.executor != "docker"
    with pytest.raises(FailedPrecondition, match="is Docker's, and no service has used it"):
        await remove(api, "its", "w2")
    with pytest.raises(InUse, match=r"in use by container shop_db\.1"):
        await remove(api, "live", "w2")
    await api.RemoveVolume(control.VolumeRequest(ref="its", node="w2", removes_foreign=True), NO_CONTEXT)
    assert (nodes.removed, nodes.executor) == ([("node-w2", "data"), ("node-w2", "its")], "docker")


def end(swarm: Store) -> None:
    """Fail the task and add a replacement that has no node yet."""

    def ended(task: types.Task) -> None:
        task.state, task.desired_state = types.TASK_STATE_FAILED, types.TASK_STATE_SHUTDOWN

    edit(swarm.state, types.Task, "t", ended)
    put(swarm.state, types.Task(meta=types.Meta(id="next"), service_id="svc-web", slot=1))


def mount(spec: types.ServiceSpec) -> None:
    spec.mounts.add(source="data", target="/data")


async def test_volume_is_protected_until_the_replacement_task_is_placed(
    api: Control, swarm: Store, nodes: Nodes
) -> None:
    edit(swarm.state, types.Service, "svc-web", lambda service: mount(service.spec))
    end(swarm)
    with pytest.raises(InUse, match=r"volume data is in use by web\.1"):
        await remove(api, "data", "w1")

    def place(task: types.Task) -> None:
        task.node_id, task.state = "node-w2", types.TASK_STATE_RUNNING

    edit(swarm.state, types.Task, "next", place)
    await remove(api, "data", "w1")
    assert nodes.removed == [("node-w1", "data")]


async def test_volume_of_a_rollback_target_cannot_be_removed(
    api: Control, swarm: Store, nodes: Nodes
) -> None:
    def update(service: types.Service) -> None:
        mount(service.previous_spec)
        service.update_status.state = types.UPDATE_STATE_UPDATING

    def finish(service: types.Service) -> None:
        service.update_status.state = types.UPDATE_STATE_COMPLETED

    edit(swarm.state, types.Service, "svc-web", update)
    end(swarm)
    with pytest.raises(InUse, match=r"volume data is in use by web\.1"):
        await remove(api, "data", "w1")
    edit(swarm.state, types.Service, "svc-web", finish)
    await remove(api, "data", "w1")
    assert nodes.removed == [("node-w1", "data")]
