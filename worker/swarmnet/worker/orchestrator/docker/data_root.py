"""The directory in which a Docker engine keeps its images, containers and volumes."""

import asyncio
from pathlib import Path
from typing import Final

from aiodocker import DockerError
from aiohttp import ClientError

from swarmnet.worker.orchestrator.docker.client import Engine, untyped

_TIMEOUT_S: Final = 10.0


async def ask_data_root(url: str) -> Path | None:
    """Return the data root of the engine at `url`, or None if it does not say."""
    try:
        engine = Engine(url)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                root = (await untyped(engine.system).info()).get("DockerRootDir")
        finally:
            await engine.close()
    except DockerError, ClientError, OSError, ValueError:
        return None
    return Path(root) if root else None
