"""Places on swarm networks for containers that the swarm did not start.

A place is a task whose container only holds the network namespace that the data path prepared. A container of
the host's engine joins it, so it is connected and protected before it begins.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import Final

from aiodocker import Docker, DockerError
from aiohttp import ClientError

LABEL: Final = "swarmnet.place"
"""The label of the container that takes a place; its value is the place's task."""
_COMES_S: Final = 20.0
_LOOK_S: Final = 1.0
_WAIT_S: Final = 10.0
"""An engine never answers who began to wait while it was removing the container."""


async def until_left(engine: Docker, task_id: str) -> None:
    """Returns when the container that took the place is removed, or when none came in time. One that only
    stopped may be started again, and keeps its place; while the engine is away nobody knows."""
    clock = asyncio.get_running_loop().time
    last, came = clock() + _COMES_S, False
    asked = json.dumps({"label": [f"{LABEL}={task_id}"]})
    while True:
        try:
            if containers := await engine.containers.list(all=True, filters=asked):
                came = True
                with suppress(TimeoutError):
                    async with asyncio.timeout(_WAIT_S):
                        await containers[0].wait(condition="removed")
            elif came or clock() > last:
                return
        except (DockerError, ClientError, ValueError):  # the engine went away, also while it answered
            last = clock() + _COMES_S
        await asyncio.sleep(_LOOK_S)
