"""`swarmnet docker-api --read-only` as a process, with root's access to a real manager and an engine."""

import asyncio
import os
import re
import sys
import time
from base64 import b64encode
from pathlib import Path

import aiohttp
import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.manager.canaries import plant_canaries
from tests.unit.manager.wired_swarm import wired_swarm

from swarmnet.cli.docker_api.server import _routes

pytestmark = pytest.mark.extended


def every_request():
    """Yield the method and path of each route and of some for the engine, with and without a version."""
    routes = {(each.method, each.path) for each in _routes() if "{api" not in each.path}
    for method, pattern in sorted(routes | {("GET", "/images/json"), ("POST", "/containers/shop/exec")}):
        choices = re.search(r"{\w+:(\w+(?:\|\w+)+)}", pattern)
        for path in (
            [pattern.replace(choices[0], each) for each in choices[1].split("|")] if choices else [pattern]
        ):
            for prefix in ("", "/v1.41"):
                yield method, prefix + re.sub(r"{[^}]*}", "shop", path)


async def ask_everything(socket):
    found = {}
    async with aiohttp.ClientSession("http://docker", connector=aiohttp.UnixConnector(str(socket))) as http:
        for method, path in every_request():
            query = {"since": "1", "until": str(time.time())} if path.endswith("/events") else {}
            async with http.request(method, path, params=query) as response:
                found[method, path] = response.status, await response.read()
    return found


async def test_read_only_socket_changes_nothing_shows_no_secret_and_uses_no_engine(tmp_path):
    socket, engine, engine_calls = tmp_path / "docker.sock", tmp_path / "engine.sock", []
    async with (
        wired_swarm(tmp_path) as wired,
        await asyncio.start_unix_server(lambda _, writer: engine_calls.append(writer.close()), engine),
    ):
        canaries = await plant_canaries(wired)
        command = f"docker-api --read-only --listen unix://{socket} --engine unix://{engine}"
        environment = {
            "SWARMNET_RUN_DIR": f"{wired.leader.folder}/run",
            "HOME": str(tmp_path),
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        }
        process = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("swarmnet"),
            *command.split(),
            stdout=asyncio.subprocess.PIPE,
            env=environment,
        )
        try:
            async with asyncio.timeout(TIMEOUT_S):
                assert await process.stdout.readline()
                found = await ask_everything(socket)
        finally:
            process.kill()
            await process.communicate()
    secrets = canaries.secrets | set(map(b64encode, canaries.secrets))
    assert b"PASSWORD" in found["GET", "/services/shop"][1]
    assert not [request for request, (_, body) in found.items() if any(each in body for each in secrets)]
    for (method, path), (status, _) in found.items():
        if method not in ("GET", "HEAD"):
            assert status in ((403, 503) if "/containers/" in path else (403,)), path  # 503: no engine
    assert not engine_calls
