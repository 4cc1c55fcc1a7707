"""Container tasks when the worker starts before the engine, and after a restart of their host."""

import os
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import create_autospec

import pytest
from tests.support.waiting import until
from tests.unit.fake_engine import FakeEngine

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.docker import containers, exits, holder
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.files import SecretFiles
from swarmnet.worker.orchestrator.executors import Executors
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.predecessors import Claim
from swarmnet.worker.orchestrator.process.executor import Executor
from swarmnet.worker.orchestrator.task_spec import TaskSpec

LISTED = {"Id": "c", "Names": ["/db.1.t"], "Labels": {containers.TASK_LABEL: "t"}, "State": "running"}
ONCE = types.ServiceSpec(restart=types.RestartPolicy(condition=types.RESTART_CONDITION_NONE))


def exited(code, second):
    return {"Running": False, "ExitCode": code, "FinishedAt": f"1970-01-01T00:00:{second:02}.123456789Z"}


def spec(id_, service):
    return TaskSpec(id_, "db.1", "db", "db", holder.IMAGE, (), (), 1, Path("/proc/self/ns/net"), service)


class Host:
    def __init__(self, folder, monkeypatch):
        self.folder, self.patch, self.engine = folder, monkeypatch, FakeEngine(folder / "docker.sock")
        self.engine.container["State"]["Pid"] = os.getpid()
        monkeypatch.setattr(containers, "_ENGINE_POLL_S", 0.01)

    @asynccontextmanager
    async def worker(self):
        files = SecretFiles(self.folder / "files")
        backend = containers.EngineContainers(
            Engine(self.engine.url), self.folder, files, lambda: None, self.folder
        )
        store = ImageStore(self.folder / "store", self.folder / "images")
        worker = Executors(
            create_autospec(Executor, instance=True),
            store,
            self.folder,
            lambda: None,
            backend,
            health=HostHealth(),
        )
        try:
            await worker.adopt()
            yield worker
        finally:
            await worker.close()

    async def run_and_reboot(self, service):
        async with self.engine.serving(), self.worker() as worker:
            worker.start(spec("t", service))
            await until(lambda: worker.statuses()["t"].state == types.TASK_STATE_RUNNING)
        self.patch.setattr(containers, "boot_id", lambda: b"another")
        net = {"Id": "n", "Labels": {containers.TASK_LABEL: "t", containers.HOLDER_LABEL: "1"}}
        self.engine.containers = [LISTED | {"State": "exited"}, net]


@pytest.fixture
async def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("task", "net", "shutdown_at", "expected"),
    [
        pytest.param(exited(255, 50), exited(255, 55), None, True, id="power-cut"),
        pytest.param(exited(0, 49), exited(255, 50), None, False, id="completed-before-power-cut"),
        pytest.param(exited(0, 30), exited(137, 20), None, True, id="stopped-cleanly-by-engine"),
        pytest.param(exited(1, 10), exited(137, 20), None, False, id="crashed-before-engine-stopped"),
        pytest.param(exited(1, 19), exited(137, 20), 20, False, id="crashed-just-before-shutdown"),
        pytest.param(exited(0, 21), exited(137, 30), 20, False, id="completed-during-shutdown"),
        pytest.param(exited(1, 21), {"Running": True}, 20, True, id="failed-during-shutdown"),
    ],
)
def test_cause_of_an_exit(task, net, shutdown_at, expected):
    assert exits.went_down_with_host(task, net, shutdown_at) == expected


async def test_container_of_an_earlier_release_is_known_without_the_engine_once_adopted(host):
    host.engine.containers = [LISTED | {"Mounts": [{"Type": "volume", "Name": "data"}]}]
    async with host.worker() as worker:
        assert not worker.knows_all_claims
        async with host.engine.serving():
            await until(lambda: worker.ready)
    async with host.worker() as worker:
        assert worker.knows_all_claims
        assert worker.claims() == {"t": Claim("db.1", "", frozenset({"data"}))}


async def test_rebooted_worker_reports_its_task_and_stays_fit_without_the_engine(host):
    await host.run_and_reboot(types.ServiceSpec())
    async with host.worker() as worker:
        assert (worker.statuses()["t"].host_restarted, "docker" in worker.names, worker.claims()) == (
            True,
            True,
            {},
        )


async def test_job_that_finished_unobserved_keeps_its_result(host):
    await host.run_and_reboot(ONCE)
    host.engine.container["State"] = exited(0, 1)
    del host.engine.containers[1]  # the fake engine would show the same state for the holder
    async with host.worker() as worker:
        assert not worker.statuses()
        async with host.engine.serving():
            await until(lambda: worker.ready)
    async with host.worker() as worker:
        assert worker.statuses()["t"].state == types.TASK_STATE_COMPLETE


async def test_clean_exit_together_with_the_holder_is_a_host_restart(host):
    await host.run_and_reboot(ONCE)
    host.engine.container["State"] = exited(0, 1)
    async with host.engine.serving(), host.worker() as worker:
        assert (worker.ready, worker.statuses()["t"].host_restarted) == (True, True)


async def test_engine_that_never_starts_gives_up_its_tasks(host, monkeypatch):
    await host.run_and_reboot(ONCE)
    monkeypatch.setattr(containers, "_ENGINE_START_S", 0.01)
    async with host.worker() as worker:
        worker.start(spec("new", ONCE))
        await until(lambda: worker.statuses()["new"].state == types.TASK_STATE_REJECTED)
        assert (worker.statuses()["t"].host_restarted, "docker" in worker.names) == (True, False)
