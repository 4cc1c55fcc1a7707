"""Containers started with `docker run` on an engine that lists the swarm's networks."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator

import pytest
from aiodocker import Docker
from tests.engine.engine import IMAGE, Engine, private_network, running
from tests.timeouts import TIMEOUT_S

from swarmnet.worker.orchestrator.docker import networks as shown
from swarmnet.worker.orchestrator.docker.networks import PLUGINS, NetworkDriver

DRIVER = f"swarmnet-{os.getpid()}"


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with private_network() as popen, running(tmp_path_factory.mktemp("engine"), popen) as engine:
        yield engine


async def test_docker_run_is_refused_on_a_swarm_network(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shown, "_RETRY_S", 1.0)
    client = Docker(engine.url)
    networks = NetworkDriver(client, DRIVER)
    job = asyncio.create_task(networks.run())
    try:
        networks.show(frozenset({"front", "back"}))
        await _until(engine, {"front", "back"})
        run = ["run", "--rm", "--network", "front", IMAGE, "true"]
        refused = await asyncio.to_thread(engine.refusal, *run)
        assert "swarm-scoped network (front)" in refused
        assert "swarmnet service create" in refused
        networks.show(frozenset({"back"}))
        await _until(engine, {"back"})
        assert "back" in await asyncio.to_thread(engine.docker, "network", "prune", "--force")
        await _until(engine, {"back"})  # the driver recreates a pruned swarm network
    finally:
        job.cancel()
        await asyncio.wait((job,))
        await networks.withdraw()
        await client.close()
    await _until(engine, set())
    assert not (PLUGINS / f"{DRIVER}.sock").exists()


async def _until(engine: Engine, names: set[str]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            listed = await asyncio.to_thread(
                engine.docker, "network", "ls", "--filter", f"driver={DRIVER}", "--format", "{{.Name}}"
            )
            if set(listed.split()) == names:
                return
