"""Tests of the Docker network driver. tests/engine runs it against a real engine."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import ClientSession, UnixConnector
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmScoped
from swarmnet.worker import command
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.plugins import docker_driver
from swarmnet.worker.plugins.docker_driver import NetworkDriver
from swarmnet.worker.plugins.docker_networks import Mirrors
from swarmnet.worker.plugins.docker_restarts import is_stranded


async def test_driver_retries_its_socket_and_answers_without_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "p").touch()
    monkeypatch.setattr(docker_driver, "PLUGINS", folder)
    monkeypatch.setattr(docker_driver, "_RETRY_S", 0.01)
    socket = folder / "swarmnet.sock"
    driver = NetworkDriver(Engine(f"unix://{tmp_path}/none"), lambda: None)
    await driver.start()
    async with asyncio.timeout(TIMEOUT_S):
        folder.unlink()
        while not socket.exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        async with ClientSession(connector=UnixConnector(str(socket))) as client:
            body = {"PoolID": "id/10.0.0.0/24", "Address": ""}
            answer = await client.post("http://driver/IpamDriver.RequestAddress", json=body)
            assert "not part of a swarm" in (await answer.json())["Error"]
            for space, is_refused in (("LocalDefault", True), ("swarm", False), ("null", False)):
                pools = {"IPv4Data": [{"AddressSpace": space}]}
                answer = await client.post("http://driver/NetworkDriver.CreateNetwork", json=pools)
                assert ("network create --attachable" in await answer.text()) is is_refused
    await driver.close()
    assert not socket.exists()


@pytest.mark.parametrize(
    ("policy", "error", "restarted"),
    [
        ("always", "any words [swarmnet:retry]", True),
        ("unless-stopped", "dial unix /run/docker/plugins/swarmnet.sock: connect: no such file", True),
        ("on-failure", 'legacy plugin: plugin "swarmnet" not found', True),
        ("no", "any words [swarmnet:retry]", False),
        ("always", "", False),
        ("always", "port is already allocated", False),
    ],
)
def test_only_containers_that_lacked_the_driver_are_restarted(
    policy: str, error: str, restarted: bool
) -> None:
    container = {"HostConfig": {"RestartPolicy": {"Name": policy}}, "State": {"Error": error}}
    assert is_stranded(container, "swarmnet") is restarted


@pytest.mark.parametrize(
    ("present", "run_dir", "found"),
    [
        ("dockerd socket", "/run/swarmnet", True),
        ("dockerd systemd", "/run/swarmnet", True),
        ("dockerd", "/run/swarmnet", False),  # a lab
        ("socket systemd", "/run/swarmnet", False),
        ("dockerd socket systemd", "/run/other", False),
    ],
)
def test_only_a_docker_hosts_main_worker_finds_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, present: str, run_dir: str, found: bool
) -> None:
    for name in present.split():
        (tmp_path / name).touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(command, "_ENGINE", tmp_path / "socket")
    monkeypatch.setattr(command, "_SYSTEMD", tmp_path / "systemd")
    assert bool(command._default_engine(Path(run_dir))) is found


class SlowEngine:
    """A fake engine whose network creation blocks until `over` is set."""

    def __init__(self) -> None:
        self.networks = self.system = self
        self.begun, self.over = asyncio.Event(), asyncio.Event()

    async def list(self, **_: object) -> list[Any]:
        return []

    async def info(self) -> dict[str, Any]:
        return {}

    async def create(self, _: object) -> SimpleNamespace:
        self.begun.set()
        await self.over.wait()
        return SimpleNamespace(id="new")


async def test_refusal_names_a_network_that_is_still_being_created() -> None:
    engine: Any = SlowEngine()
    mirrors = Mirrors(engine, "swarm")
    mirrors.want([types.Network(name="front")])
    creating = asyncio.create_task(mirrors.reconcile())
    await engine.begun.wait()
    engine.over.set()
    with pytest.raises(SwarmScoped, match=r"swarm-scoped network \(front\)"):
        await mirrors.attachable_id("new")
    await creating


async def test_second_container_waits_until_the_gateway_network_is_complete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The bridge appears before the engine has stored its network, and would then try to create another."""
    engine: Any = SlowEngine()

    def index_of(_: str) -> int:
        if not engine.begun.is_set():
            raise OSError
        return 7

    monkeypatch.setattr("socket.if_nametoindex", index_of)
    mirrors = Mirrors(engine, "swarm")
    mirrors.want([types.Network(meta=types.Meta(id="id"), name="front", attachable=True)])
    first = asyncio.create_task(mirrors.prepare_gateway_bridge("id"))
    await engine.begun.wait()
    second = asyncio.create_task(mirrors.prepare_gateway_bridge("id"))
    await asyncio.sleep(0)
    assert not second.done()
    engine.over.set()
    await asyncio.gather(first, second)
