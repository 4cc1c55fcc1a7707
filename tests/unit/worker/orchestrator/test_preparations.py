"""A worker gets a successor's image ready before the task is assigned, with either executor."""

import asyncio

import pytest
from tests.support.waiting import until_notified
from tests.unit.fake_engine import FakeEngine

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.preparation import FAILED, READY, REQUESTED
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.config import RESOLV_CONF
from swarmnet.worker.orchestrator.docker import containers
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.files import SecretFiles
from swarmnet.worker.orchestrator.executors import Executors
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.process.executor import Executor


class Health(HostHealth):
    fault = ""


class Node:
    """A worker's executors. It has the loaded image `loaded`, and an engine for all others."""

    def __init__(self, folder):
        self.engine, self.changed, self.health = FakeEngine(folder / "docker.sock"), asyncio.Event(), Health()
        (folder / "store/loaded/rootfs").mkdir(parents=True)
        (folder / "store/corrupt").mkdir()
        (folder / "store/corrupt/oci-layout").touch()
        self.store = ImageStore(folder / "store", folder / "images")
        files = SecretFiles(folder / "files")
        backend = containers.EngineContainers(
            Engine(self.engine.url), folder, files, self.changed.set, folder
        )
        backend.available = True
        processes = Executor(folder, self.store, (), RESOLV_CONF)
        self.tasks = Executors(processes, self.store, folder, self.changed.set, backend, health=self.health)
        self.tasks.images = self.store.names()

    def request(self, number=1, **spec):
        sent = dispatcher.Assignment(preparations=[{"task_id": "t", "number": number, "spec": spec}])
        self.tasks.prepare(split_assignment(sent)[1].preparations)

    @property
    def status(self):
        return self.tasks.preparation_statuses()["t"]

    async def result(self):
        await until_notified(self.changed, lambda: self.status.preparation.state != REQUESTED)
        return self.status


@pytest.fixture
async def node(tmp_path):
    made = Node(tmp_path)
    yield made
    await made.tasks.close()


async def test_prepared_image_is_not_held_for_a_task_that_may_never_come(node):
    node.request(image="loaded")
    assert (await node.result()).preparation == types.Preparation(state=READY, number=1)
    assert node.tasks.statuses() == {}
    assert node.store.remove("loaded") == ["loaded"]


@pytest.mark.parametrize(
    ("spec", "reason"),
    [({"image": "loaded", "tty": True}, "no terminal"), ({"image": "corrupt"}, "cannot be used")],
)
@pytest.mark.parametrize("fault", ["", "its disk is full"])
async def test_failure_says_why_and_whether_the_host_is_to_blame(node, spec, reason, fault):
    node.health.fault = fault
    node.request(**spec)
    status = await node.result()
    assert (status.preparation.state, status.host_fault) == (FAILED, bool(fault))
    assert reason in status.message


async def test_engine_pulls_once_for_each_request(node):
    async with node.engine.serving():
        for number in 1, 1, 2:
            node.engine.images.discard("app:1")
            node.request(number, image="app:1", tty=True)
            assert (await node.result()).preparation == types.Preparation(state=READY, number=number)
    assert node.engine.pulls == ["load", "app:1", "app:1"]
    node.tasks.prepare({})
    assert node.tasks.preparation_statuses() == {}


async def test_preparation_waits_for_an_engine_that_is_away(node, monkeypatch):
    monkeypatch.setattr(containers, "_ENGINE_POLL_S", 0.01)
    node.request(image="app:1")
    await until_notified(node.changed, lambda: "engine" in node.status.message)
    async with node.engine.serving():
        assert (await node.result()).preparation.state == READY
