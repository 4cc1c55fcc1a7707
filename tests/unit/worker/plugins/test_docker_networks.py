"""The mirrors in an engine that is also in Docker's swarm. tests/migration has real engines."""

from types import SimpleNamespace

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.faults.beside_docker import IMPORTED_LABEL
from swarmnet.worker.plugins import docker_networks
from swarmnet.worker.plugins.docker_networks import Mirrors

WORKER = {"LocalNodeState": "active"}
MANAGER = WORKER | {"Cluster": {"ID": "c"}}
NETWORKS = [
    types.Network(meta=types.Meta(id="1"), name="imported", attachable=True, labels={IMPORTED_LABEL: ""}),
    types.Network(meta=types.Meta(id="2"), name="own", attachable=True),
    types.Network(meta=types.Meta(id="3"), name="closed"),
]
ALL = {each.name for each in NETWORKS}


class Engine:
    def __init__(self):
        self.networks = self.system = self
        self.swarm, self.overlays, self.mirrors, self.questions = {}, [], {}, 0

    async def info(self):
        self.questions += 1
        return {"Swarm": self.swarm}

    async def list(self, **_):
        return [*self.mirrors.values(), *({"Name": each, "Driver": "overlay"} for each in self.overlays)]

    async def create(self, request):
        self.mirrors[request["Name"]] = request | {"Id": request["Name"]}
        return SimpleNamespace(id=request["Name"])

    def network(self, id_):
        async def delete():
            del self.mirrors[id_]

        return SimpleNamespace(delete=delete)


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setattr(docker_networks, "DockerNetwork", Engine.network)
    return Engine()


@pytest.fixture
def mirrors(engine):
    made = Mirrors(engine, "swarmnet")
    made.want(NETWORKS)
    return made


@pytest.mark.parametrize("state", ["active", "pending", "locked"])
async def test_worker_leaves_names_to_dockers_swarm_until_it_has_left(engine, mirrors, state):
    engine.swarm = {"LocalNodeState": state}
    assert not await mirrors.reconcile()
    assert engine.mirrors.keys() == {"own"}
    engine.swarm = {"LocalNodeState": "inactive"}
    assert await mirrors.reconcile()
    assert engine.mirrors.keys() == ALL


async def test_name_stays_free_after_dockers_last_task_has_left_a_worker(engine, mirrors):
    engine.swarm, engine.overlays = WORKER, ["own"]
    await mirrors.reconcile()
    engine.overlays = []
    await mirrors.reconcile()
    assert not engine.mirrors


async def test_manager_lists_a_network_once_dockers_is_removed(engine, mirrors):
    engine.swarm, engine.overlays = MANAGER, ["imported"]
    assert not await mirrors.reconcile()
    assert engine.mirrors.keys() == {"own", "closed"}
    engine.overlays = []
    assert await mirrors.reconcile()
    assert engine.mirrors.keys() == ALL


async def test_mirrors_give_way_when_the_engine_joins_dockers_swarm(engine, mirrors):
    await mirrors.reconcile()
    await mirrors.reconcile()
    assert engine.questions == 1
    engine.swarm, engine.overlays = WORKER, ["ingress"]
    await mirrors.reconcile()
    assert engine.mirrors.keys() == {"own"}
