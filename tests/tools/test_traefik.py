"""Traefik discovers a swarm's services and their tasks by labels."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

from tests.support.ports import free_port
from tests.support.timeouts import TIMEOUT_S
from tests.tools.swarm import published, serve
from tests.unit.control_api import make_swarm
from tests.unit.local_raft import put


def _get_json(port: int, path: str) -> Any:
    try:
        with urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT_S) as answer:
            return json.load(answer)
    except URLError:  # Traefik is still starting, or has not found the service yet
        return None


async def test_traefik_finds_tasks_by_the_labels_of_their_service(tmp_path: Path) -> None:
    swarm = make_swarm()
    put(swarm.state, *published())
    api, web = free_port(), free_port()
    async with serve(swarm, tmp_path) as docker:
        options = (
            f"--providers.swarm.endpoint=unix://{docker.path}",
            "--providers.swarm.exposedByDefault=false",
            "--api.insecure=true",
            f"--entryPoints.traefik.address=127.0.0.1:{api}",
            f"--entryPoints.web.address=127.0.0.1:{web}",
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
        )
        process = await asyncio.create_subprocess_exec(
            os.environ["TRAEFIK"], *options, env={"HOME": str(tmp_path)}, cwd=tmp_path, stdout=-3, stderr=-3
        )
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not (
                    service := await asyncio.to_thread(_get_json, api, "/api/http/services/shop@swarm")
                ):
                    assert process.returncode is None
                    await asyncio.sleep(0.1)
        finally:
            process.kill()
            await process.wait()
    servers = {each["url"] for each in service["loadBalancer"]["servers"]}
    assert servers == {"http://10.0.1.5:80", "http://10.0.1.6:80"}
