"""Attachments of standalone containers through the Places API, which gateways before 0.4.0 use.

An attachment runs only a holder container, in the network namespace that the data path prepared. The
standalone container joins the holder, so it is connected and protected before it starts.
"""

import asyncio
import json
from contextlib import suppress
from typing import Final

from aiodocker import Docker, DockerError
from aiohttp import ClientError

LABEL: Final = "swarmnet.place"
"""The label on a standalone container that holds the task id of its attachment."""
_APPEAR_TIMEOUT_S: Final = 20.0
_POLL_S: Final = 1.0
_WAIT_S: Final = 10.0
"""The timeout of one wait request. The engine never answers a request made while it removes the container."""


async def wait_until_removed(engine: Docker, task_id: str) -> None:
    """Wait until the container that uses an attachment is removed, or until none has appeared in time.

    A stopped container keeps its attachment, because it can be restarted. The timeout starts again while the
    engine is unreachable.
    """
    clock = asyncio.get_running_loop().time
    deadline, appeared = clock() + _APPEAR_TIMEOUT_S, False
    filters = json.dumps({"label": [f"{LABEL}={task_id}"]})
    while True:
        try:
            if containers := await engine.containers.list(all=True, filters=filters):
                appeared = True
                with suppress(TimeoutError):
                    async with asyncio.timeout(_WAIT_S):
                        await containers[0].wait(condition="removed")
            elif appeared or clock() > deadline:
                return
        except DockerError, ClientError, ValueError:  # the engine is unreachable or disconnected
            deadline = clock() + _APPEAR_TIMEOUT_S
        await asyncio.sleep(_POLL_S)
