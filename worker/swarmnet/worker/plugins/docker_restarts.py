"""Restarts of Docker containers that could not start because the worker or the managers were away.

The engine abandons a restart policy after one failure to set up the container's network.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog
from aiodocker import Docker, DockerError
from aiohttp import ClientError

from swarmnet.core.errors import SwarmnetError
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.plugins.client import Document
from swarmnet.worker.plugins.docker_networks import ipam_name

log = structlog.get_logger()

NOT_READY: Final = "the swarm network is not ready"
"""The start of the driver's temporary errors. The engine records them in the container's state."""
_DELAYS_S: Final = (2.0, 10.0, 30.0)
"""The pauses before each search. The engine records a failure only after its own retries and cleanup."""


class Restarts:
    """Searches for such containers after each call of `wake`, once managers are reachable."""

    def __init__(self, engine: Docker, attacher: Callable[[], Attacher | None], driver: str) -> None:
        self._engine, self._attacher, self._driver = engine, attacher, driver
        self._wake = asyncio.Event()

    def wake(self) -> None:
        self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            for delay in _DELAYS_S:
                await asyncio.sleep(delay)
                try:
                    await self._restart()
                except SwarmnetError:
                    self.wake()
                except (DockerError, ClientError, TimeoutError, ValueError):
                    pass  # the driver calls `wake` when the engine returns
                if self._wake.is_set():
                    break

    async def _restart(self) -> None:
        if (attacher := self._attacher()) is None:
            return
        await attacher.require_source()
        if not (mirrors := await self._engine.networks.list(filters={"driver": [self._driver]})):
            return
        filters = json.dumps({"status": ["exited"], "network": [each["Name"] for each in mirrors]})
        for container in await self._engine.containers.list(all=True, filters=filters):
            with suppress(DockerError):  # a temporary failure calls `wake` again
                if is_stranded(await container.show(), self._driver):
                    await container.start()
                    log.info("container restarted", container=container.id)


def is_stranded(container: Document, driver: str) -> bool:
    """Report whether an inspected container has a restart policy, and last failed for lack of the driver."""
    signs = [NOT_READY]
    for name in (driver, ipam_name(driver)):
        signs += f"{name}.sock", f'plugin "{name}" not found'
    has_policy = container["HostConfig"]["RestartPolicy"]["Name"] not in ("", "no")
    return has_policy and any(each in container["State"]["Error"] for each in signs)
