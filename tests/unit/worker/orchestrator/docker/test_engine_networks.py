"""Tests of the Docker network driver that lists swarm networks."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import ClientSession, UnixConnector
from structlog.testing import capture_logs
from tests.timeouts import TIMEOUT_S
from tests.unit.fake_engine import FakeEngine

from swarmnet.worker.orchestrator.docker import networks
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.networks import NetworkDriver


async def test_driver_keeps_retrying_if_socket_cannot_be_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setattr(networks, "PLUGINS", tmp_path / "file/plugins")
    monkeypatch.setattr(networks, "_RETRY_S", 0.01)
    engine = FakeEngine(tmp_path / "docker.sock")
    client = Engine(engine.url)
    plugin = NetworkDriver(client)
    async with engine.serving():
        with capture_logs() as logs:
            running = asyncio.create_task(plugin.run())
            async with asyncio.timeout(TIMEOUT_S):
                while len(logs) < 2:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        assert not running.done()
        running.cancel()
        await plugin.withdraw()
    await client.close()


class SlowEngine:
    """A fake engine whose network creation blocks until `over` is set."""

    def __init__(self) -> None:
        self.networks = self
        self.begun, self.over = asyncio.Event(), asyncio.Event()

    async def list(self, **_: object) -> list[Any]:
        return []

    async def create(self, _: object) -> SimpleNamespace:
        self.begun.set()
        await self.over.wait()
        return SimpleNamespace(id="new")


async def test_refusal_names_a_network_that_is_still_being_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(networks, "PLUGINS", tmp_path)
    engine: Any = SlowEngine()
    plugin = NetworkDriver(engine, "swarm")
    plugin.show(frozenset({"front"}))
    running = asyncio.create_task(plugin.run())
    async with asyncio.timeout(TIMEOUT_S):
        await engine.begun.wait()
        async with ClientSession(connector=UnixConnector(str(tmp_path / "swarm.sock"))) as client:
            request = asyncio.create_task(
                client.post("http://engine/NetworkDriver.CreateEndpoint", json={"NetworkID": "new"})
            )
            while not plugin._names_lock._waiters:  # noqa: ASYNC110
                await asyncio.sleep(0)
            engine.over.set()
            answer = await (await request).json(content_type=None)
    assert "swarm-scoped network (front)" in answer["Err"]
    running.cancel()
    await asyncio.wait((running,))
