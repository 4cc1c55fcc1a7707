"""The network and IPAM driver of a Docker engine.

The engine calls it over HTTP, on a Unix socket named after the driver
(https://github.com/moby/moby/blob/master/libnetwork/docs/remote.md). No call may depend on the engine's API,
which a starting engine serves only after it has restarted its containers.
"""

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_network
from pathlib import Path
from typing import Final

import structlog
from aiodocker import DockerError
from aiohttp import ClientError, web

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import foreign_wording
from swarmnet.core.docker.networks import MIRROR_DRIVER, MIRROR_LABEL
from swarmnet.core.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    SwarmnetError,
    SwarmScoped,
    Unavailable,
)
from swarmnet.core.network.addressing.addresses import bare
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.orchestrator.docker.client import Engine, describe_error
from swarmnet.worker.plugins.client import Document
from swarmnet.worker.plugins.docker_endpoints import Endpoints, Spares
from swarmnet.worker.plugins.docker_networks import Mirrors, ipam_name
from swarmnet.worker.plugins.docker_restarts import NOT_READY, WILL_RETRY, Restarts

log = structlog.get_logger()

PLUGINS: Final = Path("/run/docker/plugins")
_RETRY_S: Final = 5.0
_PAUSE_S: Final = 0.2
"""The least time between two updates, which combines a burst of events."""
_UPDATE_TIMEOUT_S: Final = 60.0
_ON_LINK: Final = 1
_CONTAINER_NAME: Final = "com.docker.network.endpoint.name"
"""Docker sends this option from version 29."""
_EVENTS: Final = json.dumps({"type": ["container", "network"], "event": ["destroy", "rename", "start"]})
_RESPONSES: Final[Mapping[str, Document]] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver", "IpamDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local"},
    "NetworkDriver.DeleteNetwork": {},
    "NetworkDriver.EndpointOperInfo": {"Value": {}},
    "NetworkDriver.Leave": {},
    "IpamDriver.GetCapabilities": {},
    "IpamDriver.GetDefaultAddressSpaces": {
        "LocalDefaultAddressSpace": "swarm",
        "GlobalDefaultAddressSpace": "swarm",
    },
    "IpamDriver.ReleasePool": {},
}


class NetworkDriver:
    """Lists swarm networks in an engine, and attaches its containers to the attachable ones.

    `attacher` returns None while the worker is in no swarm.
    """

    def __init__(
        self,
        engine: Engine,
        attacher: Callable[[], Attacher | None],
        name: str = MIRROR_DRIVER,
        spares: Spares | None = None,
    ) -> None:
        self._engine = engine
        self._sockets = [PLUGINS / f"{each}.sock" for each in (name, ipam_name(name))]
        self._server: web.AppRunner | None = None
        self._jobs = Jobs()
        self._wake = asyncio.Event()
        self._mirrors = Mirrors(self._engine, name)
        self._endpoints = Endpoints(self._engine, attacher, spares or Spares(), self._wake.set)
        self._restarts = Restarts(self._engine, name)

    def show(self, networks: Sequence[types.Network]) -> None:
        """Set the swarm networks that the engine should list."""
        if self._mirrors.want(networks):
            self._wake.set()

    async def start(self) -> None:
        """Serve the driver. If its socket cannot be created, log that and keep trying."""
        application = web.Application()
        application.router.add_post("/{call}", self._handle)
        self._server = server = web.AppRunner(application, access_log=None, shutdown_timeout=1)
        await server.setup()
        self._jobs.start(self._start(server, is_listening=await self._listen(server)))

    async def close(self) -> None:
        if self._server is not None:
            await self._server.cleanup()
            for socket in self._sockets:
                with suppress(OSError):
                    socket.unlink()
        await self._jobs.cancel()
        await self._engine.close()

    async def _listen(self, server: web.AppRunner) -> bool:
        try:
            PLUGINS.mkdir(mode=0o700, parents=True, exist_ok=True)
            for socket in self._sockets:
                socket.unlink(missing_ok=True)  # left by a previous worker process
                await web.UnixSite(server, str(socket)).start()
        except OSError as error:
            log.warning("failed to serve the Docker network driver", error=str(error))
            return False
        return True

    async def _start(self, server: web.AppRunner, *, is_listening: bool) -> None:
        while not is_listening:
            await asyncio.sleep(_RETRY_S)
            is_listening = await self._listen(server)
        await self.run()

    async def run(self) -> None:
        """Follow the engine's networks and containers, for ever."""
        async with asyncio.TaskGroup() as group:
            for job in (self._watch(), self._update(), self._restarts.run()):
                group.create_task(job)

    async def _watch(self) -> None:
        """Request an update whenever the engine returns, or reports a change that no driver call shows."""
        while True:
            with suppress(DockerError, ClientError, TimeoutError):
                async with await self._engine.stream("events", {"filters": _EVENTS}) as events:
                    self._endpoints.is_engine_up = True
                    self._wake.set()
                    self._restarts.wake()
                    async for _ in events.content.iter_any():
                        self._wake.set()
            self._endpoints.is_engine_up = False
            await asyncio.sleep(1)

    async def _update(self) -> None:
        is_done, last_error = True, ""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_done else _RETRY_S):
                    await self._wake.wait()
            self._wake.clear()
            try:
                async with asyncio.timeout(_UPDATE_TIMEOUT_S):
                    is_done = await self._mirrors.reconcile()
                    await self._endpoints.reconcile()
                last_error = ""
            except Exception as error:  # also an unexpected document, which must not end the updates
                if (message := describe_error(error)) != last_error:
                    log.warning("failed to list networks in the container engine", error=message)
                is_done, last_error = False, message
            await asyncio.sleep(_PAUSE_S)

    async def _handle(self, request: web.Request) -> web.Response:
        return web.json_response(await self.call(request.match_info["call"], await request.read()))

    async def call(self, name: str, body: bytes) -> Document:
        """Answer one of the engine's calls. A refusal is a sentence with its remedy."""
        if name in _RESPONSES:
            return _RESPONSES[name]
        try:
            if not body:  # the engine repeats a call without its body (moby/moby#39331)
                raise Unavailable("the worker restarted during the call", hint="Start the container again.")
            return await self._answer(name, json.loads(body))
        except SwarmnetError as error:
            message = f"{error.message.removesuffix('.')}. {error.hint}" if error.hint else error.message
            if isinstance(error, Unavailable | DeadlineExceeded):
                message = f"{NOT_READY}: {message} {foreign_wording.RETRY_TOKEN}"
            elif not isinstance(error, InvalidArgument | SwarmScoped):
                message = f"{message.removesuffix('.')}. {WILL_RETRY} {foreign_wording.RETRY_TOKEN}"
            self._restarts.wake()
            return {"Error" if name.startswith("Ipam") else "Err": message}

    async def _answer(self, call: str, body: Document) -> Document:
        match call:
            case "IpamDriver.RequestPool":
                return _pool(body)
            case "IpamDriver.RequestAddress":
                return {"Address": await self._address(body)}
            case "IpamDriver.ReleaseAddress":
                await self._endpoints.release(body["Address"])
            case "NetworkDriver.CreateNetwork":
                # A mirror's pools come from swarmnet's IPAM driver or from the null driver.
                if any(each["AddressSpace"] not in ("swarm", "null") for each in body.get("IPv4Data") or ()):
                    raise _not_a_mirror()
            case "NetworkDriver.CreateEndpoint":
                return {"Interface": await self._create_endpoint(body)}
            case "NetworkDriver.Join":
                # Without a gateway here, the engine adds docker_gwbridge for egress and published ports.
                link, lease = await self._endpoints.join(body["EndpointID"], body["SandboxKey"])
                others = self._mirrors.other_subnets(lease.endpoint)
                routes = [{"Destination": each, "RouteType": _ON_LINK} for each in others]
                return {"InterfaceName": {"SrcName": link, "DstPrefix": "eth"}, "StaticRoutes": routes}
            case "NetworkDriver.DeleteEndpoint":
                await self._endpoints.delete(body["EndpointID"])
            case _:
                raise web.HTTPNotFound  # how a driver declines an optional call
        return {}

    async def _create_endpoint(self, body: Document) -> Document:
        interface = body.get("Interface") or {}
        if not (address := interface.get("Address")):  # the mirror has no IPAM driver
            address = await self._endpoints.reserve(await self._mirrors.attachable_id(body["NetworkID"]), "")
        return await self._endpoints.create(
            body["EndpointID"], bare(address), interface.get("MacAddress", "")
        )

    async def _address(self, body: Document) -> str:
        network_id, _, pool = body["PoolID"].partition("/")
        options = body.get("Options") or {}
        if options.get("RequestAddressType") == "com.docker.network.gateway":
            subnet = ip_network(pool)
            return f"{body['Address'] or subnet[1]}/{subnet.prefixlen}"
        try:
            address = await self._endpoints.reserve(
                network_id, body["Address"], options.get(_CONTAINER_NAME, "")
            )
        except NotFound:
            raise self._mirrors.outdated(network_id) from None
        if self._endpoints.is_engine_up:
            await self._mirrors.prepare_gateway_bridge(network_id)
        return address


def _not_a_mirror() -> InvalidArgument:
    return InvalidArgument(
        "only swarmnet-worker creates networks with this driver",
        hint="Run `swarmnet network create --attachable NAME` on a manager.",
    )


def _pool(body: Document) -> Document:
    """Answer RequestPool. The engine stores the pool's id, so the driver needs no record of its networks."""
    if not (network_id := (body.get("Options") or {}).get(MIRROR_LABEL)):
        raise _not_a_mirror()
    return {"PoolID": f"{network_id}/{body['Pool']}", "Pool": body["Pool"]}
