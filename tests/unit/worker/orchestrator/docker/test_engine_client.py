"""Tests of the Docker executor against an engine that restarts, hangs or changes its API version."""

import asyncio
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until_notified
from tests.unit import raft_cluster
from tests.unit.fake_engine import FakeEngine

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecSpec
from swarmnet.core.errors import DeadlineExceeded, FailedPrecondition
from swarmnet.worker.orchestrator import long_waits
from swarmnet.worker.orchestrator.docker import containers, holder
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.containers import TASK_LABEL, EngineContainers
from swarmnet.worker.orchestrator.docker.creation import ContainerFactory
from swarmnet.worker.orchestrator.docker.files import SecretFiles
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.supervisor import Supervisor
from swarmnet.worker.orchestrator.task_spec import TaskSpec


@pytest.fixture
async def engine(tmp_path: Path) -> FakeEngine:
    return FakeEngine(tmp_path / "docker.sock")


@pytest.mark.parametrize("versions", [(44, 52), (1, 40)])
async def test_api_version_is_renegotiated_after_engine_upgrade(
    engine: FakeEngine, versions: tuple[int, int]
) -> None:
    client = Engine(engine.url)
    async with engine.serving():
        await client.containers.list()
        engine.versions = versions
        await client.containers.list()
    assert client.api_version == f"v1.{versions[1]}"
    await client.close()


async def test_container_exit_during_engine_upgrade_is_detected(engine: FakeEngine, tmp_path: Path) -> None:
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": {TASK_LABEL: "t"}, "State": "running"}]
    changed = asyncio.Event()
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), changed.set, tmp_path
    )
    client = Supervisor([backend], tmp_path, changed.set, HostHealth())

    async def until(state: types.TaskState.ValueType) -> None:
        await until_notified(changed, lambda: client.statuses()["t"].state == state)

    async with engine.serving():
        await client.adopt()
        await until(types.TASK_STATE_RUNNING)
    engine.versions = 44, 52
    engine.container["State"] = {"Running": False, "Pid": 0, "ExitCode": 137}
    async with engine.serving():
        await until(types.TASK_STATE_FAILED)
    await client.close()


@pytest.mark.parametrize(
    ("listed", "state"),
    [
        ("Up 2 hours", types.TASK_STATE_RUNNING),
        ("Up 2 hours (healthy)", types.TASK_STATE_RUNNING),
        ("Up 2 hours (unhealthy)", types.TASK_STATE_PREPARING),
        ("Up 1 second (health: starting)", types.TASK_STATE_PREPARING),
    ],
)
async def test_adopted_container_keeps_serving_before_its_state_is_read(
    engine: FakeEngine, tmp_path: Path, listed: str, state: types.TaskState.ValueType
) -> None:
    labels = {TASK_LABEL: "t"}
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": labels, "State": "running", "Status": listed}]
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), lambda: None, tmp_path
    )
    client = Supervisor([backend], tmp_path, lambda: None, HostHealth())
    async with engine.serving():
        engine.unreadable = True
        await client.adopt()
        adopted = client.statuses()["t"].state
        await client.close()
    assert adopted == state


async def test_task_fails_if_engine_cannot_read_its_state(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(containers, "_ENGINE_POLL_S", 0.001)
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": {TASK_LABEL: "t"}, "State": "running"}]
    changed = asyncio.Event()
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), changed.set, tmp_path
    )
    client = Supervisor([backend], tmp_path, changed.set, HostHealth())
    async with engine.serving(), asyncio.timeout(TIMEOUT_S):
        engine.unreadable = True
        await client.adopt()
        while client.statuses()["t"].state != types.TASK_STATE_FAILED:
            await changed.wait()
            changed.clear()
        error_text = client.statuses()["t"].message
        assert error_text.startswith("its state cannot be read: the container engine refused: ")
        assert "config.v2.json: input/output error" in error_text
    await client.close()


@pytest.mark.slow
async def test_task_started_during_engine_downtime_waits(engine: FakeEngine, tmp_path: Path) -> None:
    changed = asyncio.Event()
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), changed.set, tmp_path
    )
    client = Supervisor([backend], tmp_path, changed.set, HostHealth())

    async def until(state: types.TaskState.ValueType, message: str) -> None:
        while (client.statuses()["t"].state, client.statuses()["t"].message) != (state, message):
            await changed.wait()
            changed.clear()

    async with asyncio.timeout(TIMEOUT_S):
        async with engine.serving():
            await client.adopt()
        client.start(TaskSpec("t", "web.1", "web.1", "web", holder.IMAGE, (), (), 1, Path("/proc/1/ns/net")))
        await until(types.TASK_STATE_PREPARING, "waiting for the container engine")
        async with engine.serving():
            await until(types.TASK_STATE_RUNNING, "")
    await client.close()


async def test_task_status_reports_waiting_for_engine(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_waits, "LONG_S", 0.01)
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": {TASK_LABEL: "t"}, "State": "running"}]
    health = engine.container["State"]["Health"] = {"Status": "starting"}
    changed = asyncio.Event()
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), changed.set, tmp_path
    )
    client = Supervisor([backend], tmp_path, changed.set, HostHealth())

    async def until(task_id: str, message: str) -> None:
        await until_notified(changed, lambda: client.statuses()[task_id].message == message)

    async with engine.serving():
        await client.adopt()
        client.start(TaskSpec("new", "web.1", "web.1", "web", "nginx", (), (), 1, tmp_path))
        await until("new", "getting image nginx")
        client.stop("t")
        await until("t", "waiting for the container engine to stop it")
        health["Status"] = "healthy"
        await raft_cluster.until(lambda: client.statuses()["t"].state == types.TASK_STATE_RUNNING)
        assert client.statuses()["t"].message == "waiting for the container engine to stop it"
        engine.container["State"]["Running"] = False
        await until("t", "")
        assert client.statuses()["t"].state == types.TASK_STATE_SHUTDOWN
    await client.close()


@pytest.mark.slow
async def test_exec_times_out_if_engine_hangs(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(containers, "EXECUTION_TIMEOUT_S", 0.1)
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": {TASK_LABEL: "t"}, "State": "running"}]
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), lambda: None, tmp_path
    )
    client = Supervisor([backend], tmp_path, lambda: None, HostHealth())
    async with engine.serving():
        await client.adopt()
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(DeadlineExceeded, match="did not start the command"):
                await backend.begin_exec("t", ExecSpec(command=["sh"]))
    await client.close()


@pytest.mark.slow
async def test_hanging_engine_does_not_block_usage_and_volume_queries(
    engine: FakeEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.containers = [{"Id": "c", "Names": ["/c"], "Labels": {TASK_LABEL: "t"}, "State": "running"}]
    backend = EngineContainers(
        Engine(engine.url), tmp_path, SecretFiles(tmp_path / "files"), lambda: None, tmp_path
    )
    client = Supervisor([backend], tmp_path, lambda: None, HostHealth())
    async with engine.serving(), asyncio.timeout(TIMEOUT_S):
        await client.adopt()
        monkeypatch.setattr(containers, "_TIMEOUT_S", 0.1)
        monkeypatch.setattr("swarmnet.worker.orchestrator.docker.volumes._TIMEOUT_S", 0.1)
        engine.hangs = True
        assert (await backend.init_pid("t"), await backend.volumes.volumes(with_foreign=False)) == (0, [])
    await client.close()


async def test_waiting_for_many_containers_does_not_exhaust_connections(engine: FakeEngine) -> None:
    client = Engine(engine.url)
    async with engine.serving():
        waits = [asyncio.create_task(client.containers.container(f"{n}").wait()) for n in range(150)]
        async with asyncio.timeout(TIMEOUT_S):
            while engine.waiting < len(waits):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await client.containers.list()
        engine.container["State"]["Running"] = False
        await asyncio.gather(*waits)
    await client.close()


async def test_tasks_of_one_image_pull_it_once(engine: FakeEngine, tmp_path: Path) -> None:
    client = Engine(engine.url)
    factory = ContainerFactory(client, SecretFiles(tmp_path / "files"))
    spec = TaskSpec("t", "web.1", "web.1", "web", "nginx", (), (), 1, tmp_path)
    async with engine.serving():
        await asyncio.gather(*(factory.provide(spec) for _ in range(10)))
    assert engine.pulls == ["load", "nginx"]
    await client.close()


@pytest.mark.parametrize(
    ("error", "credentials", "advice"),
    [
        ("denied: Your authorization token has expired.", "id", "service update --with-registry-auth web`"),
        ("unexpected status from HEAD request: 403 Forbidden", "id", "update --with-registry-auth web`"),
        ("pull access denied for app", "", "its service needs --with-registry-auth"),
        ("open /var/lib/docker/tmp/a: permission denied", "id", "permission denied"),
        ("Get https://a.test/v2/: Proxy Authentication Required", "id", "Proxy Authentication Required"),
    ],
)
async def test_only_a_denied_pull_gets_advice_about_credentials(
    engine: FakeEngine, tmp_path: Path, error: str, credentials: str, advice: str
) -> None:
    engine.pull_error = error
    client = Engine(engine.url)
    backend = EngineContainers(client, tmp_path, SecretFiles(tmp_path / "files"), lambda: None, tmp_path)
    service = types.ServiceSpec(name="web", registry_auth=credentials)
    spec = TaskSpec("t", "web.1", "web.1", "web", "app", (), (), 1, tmp_path, service)
    async with engine.serving():
        with pytest.raises(FailedPrecondition) as raised:
            await backend.prepare(spec, lambda _: None)
    await client.close()
    assert raised.value.message.startswith(f"the container engine refused: {error}")
    assert raised.value.message.endswith(advice)
