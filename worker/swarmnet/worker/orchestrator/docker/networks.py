"""Placeholders for swarm networks in the Docker engine: listed by name, but closed to standalone containers.

      docker run --network my-network ...  ──► engine ──► swarmnet's network driver ──► error with a hint

The engine calls a network driver over HTTP on a Unix socket named after the driver
(https://github.com/moby/moby/blob/master/libnetwork/docs/remote.md).
"""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import structlog
from aiodocker import Docker, DockerError
from aiohttp import ClientError, web

from swarmnet.core.docker.networks import PLACEHOLDER_DRIVER as DRIVER

log = structlog.get_logger()

PLUGINS: Final = Path("/run/docker/plugins")
_RETRY_S: Final = 5.0
_NAME_TIMEOUT_S: Final = 2.0
"""How long a driver call waits to learn a network's name. The engine may hold the network's lock meanwhile.
"""
_RESPONSES: Final[Mapping[str, Mapping[str, Any]]] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local"},
    "NetworkDriver.CreateNetwork": {},
    "NetworkDriver.DeleteNetwork": {},
}
"""The responses to supported driver calls. All other calls concern a container and are refused."""


class NetworkDriver:
    """The network driver plugin. While `run` is active, the engine lists this node's swarm networks."""

    def __init__(self, engine: Docker, driver: str = DRIVER) -> None:
        self._engine = engine
        self._driver = driver
        self._wanted: frozenset[str] = frozenset()
        self._names: dict[str, str] = {}
        """The networks' names by the engine's ids."""
        self._names_lock = asyncio.Lock()
        self._wake = asyncio.Event()

    def show(self, names: frozenset[str]) -> None:
        """Set the names of the swarm networks that the engine should list."""
        if names != self._wanted:
            self._wanted = names
            self._wake.set()

    async def run(self) -> None:
        """Serve the driver and keep the engine's networks up to date, until cancelled.

        If the socket cannot be created, this logs and retries. Standalone containers are still refused then,
        only without the hint.
        """
        while True:
            try:
                async with self._serving():
                    while True:
                        await self._wake.wait()
                        self._wake.clear()
                        await self._try_reconcile()
            except OSError as error:
                log.warning("failed to list networks in the container engine", error=str(error))
            await asyncio.sleep(_RETRY_S)

    async def withdraw(self) -> None:
        """Remove all swarm networks from the engine. Call this after `run` has ended."""
        self._wanted = frozenset()
        try:
            async with self._serving():
                await self._try_reconcile()
        except OSError as error:
            log.warning("failed to remove networks from the container engine", error=str(error))

    @asynccontextmanager
    async def _serving(self) -> AsyncIterator[None]:
        """Serve the driver's socket for the duration of the context."""
        PLUGINS.mkdir(mode=0o755, parents=True, exist_ok=True)
        socket = PLUGINS / f"{self._driver}.sock"
        socket.unlink(missing_ok=True)  # left by a previous worker process
        application = web.Application()
        application.router.add_post("/{call}", self._handle_call)
        server = web.AppRunner(application, access_log=None)
        await server.setup()
        try:
            await web.UnixSite(server, str(socket)).start()
            yield
        finally:
            await server.cleanup()
            socket.unlink(missing_ok=True)

    async def _try_reconcile(self) -> None:
        try:
            async with self._names_lock:
                await self._reconcile()
        except (DockerError, ClientError) as error:
            log.warning("failed to list networks in the container engine", error=str(error))
            asyncio.get_running_loop().call_later(_RETRY_S, self._wake.set)

    async def _reconcile(self) -> None:
        existing = await self._engine.networks.list(filters={"driver": [self._driver]})
        self._names = {each["Id"]: each["Name"] for each in existing}
        for id_, name in list(self._names.items()):
            if name not in self._wanted:
                await (await self._engine.networks.get(id_)).delete()
                del self._names[id_]
        for name in self._wanted - set(self._names.values()):
            network = await self._engine.networks.create(
                {"Name": name, "Driver": self._driver, "IPAM": {"Driver": "null"}, "CheckDuplicate": True}
            )
            self._names[network.id] = name

    async def _handle_call(self, request: web.Request) -> web.Response:
        call = request.match_info["call"]
        body = json.loads(await request.read() or b"{}")
        if call not in _RESPONSES:  # wait in case the network is still being created and its name is unknown
            with suppress(TimeoutError):
                async with asyncio.timeout(_NAME_TIMEOUT_S), self._names_lock:
                    pass
        name = self._names.get(body.get("NetworkID", ""), "?")
        if call == "NetworkDriver.DeleteNetwork" and name in self._wanted:  # by `docker network prune`
            asyncio.get_running_loop().call_later(_RETRY_S, self._wake.set)
        return web.json_response(_RESPONSES.get(call, {"Err": refusal(name)}))


def refusal(network: str) -> str:
    """Return the error message for a standalone container that tries to join a swarm network."""
    return (
        f"swarm-scoped network ({network}) is not compatible with `docker create` or `docker run`. "
        "This network can only be used by a docker service. Create one: "
        f"swarmnet service create --name NAME --network {shlex.quote(network)} IMAGE [COMMAND]"
    )
