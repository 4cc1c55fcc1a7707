"""Restarts of Docker containers whose start has failed in this driver, or for lack of it.

The engine abandons a restart policy after one failure to set up the container's network. Any cause may end by
itself or by an operator's command, so the worker keeps trying.
"""

import asyncio
import json
from contextlib import suppress
from itertools import chain, repeat
from typing import Final

import structlog
from aiodocker import Docker, DockerError
from aiohttp import ClientError

from swarmnet.core.compat import foreign_wording
from swarmnet.worker.plugins.client import Document
from swarmnet.worker.plugins.docker_networks import ipam_name

log = structlog.get_logger()

NOT_READY: Final = "the swarm network is not ready"
"""The start of the driver's temporary errors. The engine records an error in the container's state."""
WILL_RETRY: Final = (
    "Then start the container again; one that ran before and has a restart policy starts by itself"
)
"""The end of its other errors, unless the container's own options are the cause."""
_DELAYS_S: Final = (2.0, 5.0, 10.0, 20.0)
"""The pauses before each search. The engine records a failure only after its own retries and cleanup."""
_LATER_S: Final = 30.0


class Restarts:
    """Searches for such containers after each call of `wake`, and for as long as any stays down."""

    def __init__(self, engine: Docker, driver: str) -> None:
        self._engine, self._driver = engine, driver
        self._wake = asyncio.Event()

    def wake(self) -> None:
        self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            for attempt, delay_s in enumerate(chain(_DELAYS_S, repeat(_LATER_S)), 1):
                await asyncio.sleep(delay_s)
                self._wake.clear()
                try:
                    is_done = await self._restart()
                except DockerError, ClientError, TimeoutError, ValueError:
                    break  # the driver calls `wake` when the engine returns
                if is_done and (attempt >= len(_DELAYS_S) or self._wake.is_set()):
                    break

    async def _restart(self) -> bool:
        """Start the stranded containers, then those that share their networks. Report whether all run."""
        if not (
            mirrors := {
                e["Name"] for e in await self._engine.networks.list(filters={"driver": [self._driver]})
            }
        ):
            return True
        exited = await self._engine.containers.list(all=True, filters=json.dumps({"status": ["exited"]}))
        attached = [
            each for each in exited if mirrors & set((each["NetworkSettings"] or {}).get("Networks") or ())
        ]
        sharing = [each for each in exited if each["HostConfig"]["NetworkMode"].startswith("container:")]
        is_done = True
        for container in (*attached, *sharing):
            with suppress(DockerError):  # it was removed meanwhile
                if await self._is_stranded(await container.show(), mirrors):
                    try:
                        await container.start()
                        log.info("container restarted", container=container.id)
                    except DockerError:
                        is_done = False
        return is_done

    async def _is_stranded(self, container: Document, mirrors: set[str]) -> bool:
        mode = container["HostConfig"]["NetworkMode"]
        if not mode.startswith("container:"):
            return is_stranded(container, self._driver)
        if not (
            _has_policy(container) and foreign_wording.docker_lacks_network_owner(container["State"]["Error"])
        ):
            return False
        owner = await self._engine.containers.container(mode.removeprefix("container:")).show()
        return bool(owner["State"]["Running"] and mirrors & set(owner["NetworkSettings"]["Networks"]))


def is_stranded(container: Document, driver: str) -> bool:
    """Report whether an inspected container has a restart policy, and failed in or without the driver."""
    error, plugins = container["State"]["Error"], (driver, ipam_name(driver))
    return _has_policy(container) and foreign_wording.docker_failed_in_driver(error, plugins)


def _has_policy(container: Document) -> bool:
    return container["HostConfig"]["RestartPolicy"]["Name"] not in ("", "no")
