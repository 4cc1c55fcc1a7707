"""Swarm networks as an engine sees them: there by name, and closed to containers that nobody made a task.

    docker run --network my-network ...  ──► engine ──► our network driver ──► refused, with the way to do it

An engine asks network drivers by HTTP, at a unix socket named like the driver
(https://github.com/moby/moby/blob/master/libnetwork/docs/remote.md).
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import structlog
from aiodocker import Docker, DockerError
from aiohttp import ClientError, web

from swarmnet.core.docker.networks import SHOWN as DRIVER

log = structlog.get_logger()

PLUGINS: Final = Path("/run/docker/plugins")
_RETRY_S: Final = 5.0
_NAMING_S: Final = 2.0
"""An answer waits no longer for a network's name: the engine may wait for it with the network locked."""
_ANSWERS: Final[Mapping[str, Mapping[str, Any]]] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local"},
    "NetworkDriver.CreateNetwork": {},
    "NetworkDriver.DeleteNetwork": {},
}
"""Everything else is asked for a container, and refused."""


class Networks:
    """Keeps the engine's swarm networks those of this node, for as long as `run` does."""

    def __init__(self, engine: Docker, driver: str = DRIVER) -> None:
        self._engine = engine
        self._driver = driver
        self._wanted: frozenset[str] = frozenset()
        self._names: dict[str, str] = {}
        """The networks' names by the engine's ids."""
        self._naming = asyncio.Lock()
        self._wake = asyncio.Event()

    def show(self, names: frozenset[str]) -> None:
        """The swarm networks that this node has tasks on."""
        if names != self._wanted:
            self._wanted = names
            self._wake.set()

    async def run(self) -> None:
        """Never returns. A node does without it, where there is no place for the socket: a container that
        somebody starts on such a network is refused then, too, and only not told the way to do it."""
        while True:
            try:
                async with self._serving():
                    while True:
                        await self._wake.wait()
                        self._wake.clear()
                        await self._follow()
            except OSError as error:
                log.warning("networks not shown to the container engine", error=str(error))
            await asyncio.sleep(_RETRY_S)

    async def withdraw(self) -> None:
        """Show no networks any more, once `run` has ended."""
        self._wanted = frozenset()
        try:
            async with self._serving():
                await self._follow()
        except OSError as error:
            log.warning("networks not taken from the container engine", error=str(error))

    @asynccontextmanager
    async def _serving(self) -> AsyncIterator[None]:
        """Answer the engine meanwhile. Without that, too, no container gets into a network of this driver."""
        PLUGINS.mkdir(mode=0o755, parents=True, exist_ok=True)
        socket = PLUGINS / f"{self._driver}.sock"
        socket.unlink(missing_ok=True)  # of an earlier worker
        application = web.Application()
        application.router.add_post("/{call}", self._answer)
        server = web.AppRunner(application, access_log=None)
        await server.setup()
        try:
            await web.UnixSite(server, str(socket)).start()
            yield
        finally:
            await server.cleanup()
            socket.unlink(missing_ok=True)

    async def _follow(self) -> None:
        try:
            async with self._naming:
                await self._reconcile()
        except (DockerError, ClientError) as error:
            log.warning("networks not shown to the container engine", error=str(error))
            asyncio.get_running_loop().call_later(_RETRY_S, self._wake.set)

    async def _reconcile(self) -> None:
        ours = await self._engine.networks.list(filters={"driver": [self._driver]})
        self._names = {each["Id"]: each["Name"] for each in ours}
        for id_, name in list(self._names.items()):
            if name not in self._wanted:
                await (await self._engine.networks.get(id_)).delete()
                del self._names[id_]
        for name in self._wanted - set(self._names.values()):
            network = await self._engine.networks.create(
                {"Name": name, "Driver": self._driver, "IPAM": {"Driver": "null"}, "CheckDuplicate": True}
            )
            self._names[network.id] = name

    async def _answer(self, request: web.Request) -> web.Response:
        call = request.match_info["call"]
        asked = json.loads(await request.read() or b"{}")
        if call not in _ANSWERS:  # perhaps about a network that the engine has only just made for us
            with suppress(TimeoutError):
                async with asyncio.timeout(_NAMING_S), self._naming:
                    pass
        name = self._names.get(asked.get("NetworkID", ""), "?")
        if call == "NetworkDriver.DeleteNetwork" and name in self._wanted:  # by `docker network prune`
            asyncio.get_running_loop().call_later(_RETRY_S, self._wake.set)
        return web.json_response(_ANSWERS.get(call, {"Err": refusal(name)}))


def refusal(network: str) -> str:
    """The answer to whoever starts a container on a swarm network by hand."""
    return (
        f"swarm-scoped network ({network}) is not compatible with `docker create` or `docker run`. "
        "This network can only be used by a docker service. Make it one: "
        f"swarmnet service create --name NAME --network {network} IMAGE [COMMAND]"
    )
