"""Swarm networks as an engine sees them, where there is no place for the socket that it asks at."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import ClientSession, UnixConnector
from structlog.testing import capture_logs
from tests.timeouts import TIMEOUT_S
from tests.unit.engine_stand_in import StandIn

from swarmnet.worker.orchestrator.docker import networks
from swarmnet.worker.orchestrator.docker.client import Engine
from swarmnet.worker.orchestrator.docker.networks import Networks


async def test_a_node_does_without_a_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setattr(networks, "PLUGINS", tmp_path / "file/plugins")
    monkeypatch.setattr(networks, "_RETRY_S", 0.01)
    engine = StandIn(tmp_path / "docker.sock")
    client = Engine(engine.url)
    door = Networks(client)
    async with engine.serving():
        with capture_logs() as logs:
            running = asyncio.create_task(door.run())
            async with asyncio.timeout(TIMEOUT_S):
                while len(logs) < 2:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        assert not running.done()
        running.cancel()
        await door.withdraw()
    await client.close()


class Making:
    """An engine that shows a network before it says that it has made it."""

    def __init__(self) -> None:
        self.networks = self
        self.begun, self.over = asyncio.Event(), asyncio.Event()

    async def list(self, **_: object) -> list[Any]:
        return []

    async def create(self, _: object) -> SimpleNamespace:
        self.begun.set()
        await self.over.wait()
        return SimpleNamespace(id="new")


async def test_who_uses_a_network_that_is_being_made_hears_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(networks, "PLUGINS", tmp_path)
    engine: Any = Making()
    door = Networks(engine, "swarm")
    door.show(frozenset({"front"}))
    running = asyncio.create_task(door.run())
    async with asyncio.timeout(TIMEOUT_S):
        await engine.begun.wait()
        async with ClientSession(connector=UnixConnector(str(tmp_path / "swarm.sock"))) as client:
            asked = asyncio.create_task(
                client.post("http://engine/NetworkDriver.CreateEndpoint", json={"NetworkID": "new"})
            )
            while not door._naming._waiters:  # noqa: ASYNC110
                await asyncio.sleep(0)
            engine.over.set()
            answer = await (await asked).json(content_type=None)
    assert "swarm-scoped network (front)" in answer["Err"]
    running.cancel()
    await asyncio.wait((running,))
