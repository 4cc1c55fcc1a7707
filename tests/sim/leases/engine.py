"""A Docker engine as its driver sees it: the order of its calls, its retries, locks and lagging list."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from types import SimpleNamespace

from aiodocker import DockerError
from tests.sim.leases.host import NETWORK, Host

from swarmnet.worker.orchestrator.docker.client import NO_ENGINE

_RETRIES_S = (1, 2, 4, 8)


class StartFailed(Exception):
    pass


@dataclass(eq=False)
class Container:
    """A container with `--restart always`, as the engine stores it."""

    id: str
    name: str
    fixed: str = ""
    should_run: bool = True
    status: str = "exited"
    error: str = ""
    address: str = ""
    endpoint: str = ""
    namespace: str = ""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def document(self):
        own = {"EndpointID": self.endpoint if self.status == "running" else "", "Aliases": []}
        return {
            "Id": self.id,
            "Name": f"/{self.name}",
            "Names": [f"/{self.name}"],
            "Config": {"Hostname": self.id},
            "State": {"Status": self.status, "Running": self.status == "running", "Error": self.error},
            "HostConfig": {"RestartPolicy": {"Name": "always"}, "NetworkMode": NETWORK.name},
            "NetworkSettings": {"Networks": {NETWORK.name: own}},
        }


class _Handle(dict):
    """A container of aiodocker."""

    def __init__(self, engine: Engine, id_: str) -> None:
        super().__init__(engine.all[id_].document() if id_ in engine.all else {})
        self._engine, self.id = engine, id_

    async def show(self):
        await self._engine.request()
        async with self._found().lock:
            return self._found().document()

    async def start(self):
        await self._engine.request()
        await asyncio.wait([self._engine.spawn(self._engine.start(self._found()))])
        if self._found().status != "running":
            raise DockerError(500, "the start failed")

    def _found(self) -> Container:
        if self.id not in self._engine.all:
            raise DockerError(404, "no such container")
        return self._engine.all[self.id]


class Engine:
    """`version` 20 creates the namespace after Join, and 29 sends the container's name."""

    def __init__(self, host: Host, version: int, *, live_restore: bool) -> None:
        self._host, self.version, self.live_restore = host, version, live_restore
        self.all: dict[str, Container] = {}
        self.is_running = self.serves = False
        self._jobs: set[asyncio.Task] = set()
        self._network_lock, self._events = asyncio.Lock(), asyncio.Queue()
        self._mirrors = []
        self.on_address = lambda _container: None
        self.containers = SimpleNamespace(list=self._list, container=lambda id_: _Handle(self, id_))
        self.networks = SimpleNamespace(list=self._list_networks, create=self._create_network)
        self.system = SimpleNamespace(info=self._info)

    # The daemon

    def spawn(self, work) -> asyncio.Task:
        self._jobs.add(job := asyncio.create_task(work))
        job.add_done_callback(self._jobs.discard)
        return job

    def crash(self) -> None:
        self.is_running = self.serves = False
        self._events.put_nowait(None)
        for each in self._jobs:
            each.cancel()

    async def boot(self) -> None:
        """Clean up without the network driver, restart all containers at once, and only then serve."""
        self.is_running = True
        for each in self.all.values():
            if not (
                self.live_restore and each.status == "running" and each.namespace in self._host.namespaces
            ):
                await self._tear_down(each, calls_driver=False)
        await asyncio.gather(*(self.spawn(self.start(each)) for each in self.all.values()))
        self.serves = True

    async def start(self, container: Container) -> None:
        async with container.lock:
            if container.status == "running" or not container.should_run or container.id not in self.all:
                return
            try:
                await self._connect(container)
            except StartFailed as error:
                await self._tear_down(container)
                container.error = str(error)
            else:
                container.status, container.error = "running", ""
                self._events.put_nowait(b"start")

    async def stop(self, container: Container, *, remove: bool = False) -> None:
        async with container.lock:
            await self._tear_down(container)
            if remove and self.all.pop(container.id, None):
                self._events.put_nowait(b"destroy")

    async def restart(self, container: Container) -> None:
        await self.stop(container)
        await self.start(container)

    async def _connect(self, container: Container) -> None:
        host, serial = self._host, next(self._host.numbers)
        container.namespace = f"/run/docker/netns/{serial}"
        if self.version >= 28:
            host.new_namespace(container.namespace)
        options = {"com.docker.network.endpoint.name": container.name} if self.version >= 29 else {}
        async with self._network_lock:
            pool = f"{NETWORK.meta.id}/{NETWORK.subnets[0].cidr}"
            answer = await self._call(
                "IpamDriver.RequestAddress", PoolID=pool, Address=container.fixed, Options=options
            )
            container.address, endpoint = answer["Address"], f"endpoint{serial}"
            self.on_address(container)
            await self._call(
                "NetworkDriver.CreateEndpoint", EndpointID=endpoint, Interface={"Address": container.address}
            )
            container.endpoint = endpoint
        await self._call("NetworkDriver.Join", EndpointID=endpoint, SandboxKey=container.namespace)
        await host.pause()
        if self.version < 28:
            host.new_namespace(container.namespace)
        await host.pause()

    async def _tear_down(self, container: Container, *, calls_driver: bool = True) -> None:
        container.status = "exited"
        with suppress(StartFailed):
            if container.endpoint and calls_driver:
                await self._call("NetworkDriver.DeleteEndpoint", EndpointID=container.endpoint)
        with suppress(StartFailed):
            if container.address and (container.endpoint or calls_driver):
                await self._call("IpamDriver.ReleaseAddress", Address=container.address.partition("/")[0])
        self._host.namespaces.pop(container.namespace, None)
        container.address = container.endpoint = container.namespace = ""

    async def _call(self, name: str, **arguments):
        """Call the driver, for 15 s while it is away. An interrupted call is repeated without its body."""
        body = json.dumps(arguments).encode()
        for delay_s in (*_RETRIES_S, None):
            await self._host.pause()
            if not (worker := self._host.worker).is_dead:
                await asyncio.wait([job := worker.start(worker.driver.call(name, body))])
                if not worker.is_dead:
                    if error := job.result().get("Error") or job.result().get("Err"):
                        raise StartFailed(error)
                    return job.result()
                body = b""
            await asyncio.sleep(delay_s or 0)
        raise StartFailed("dial unix /run/docker/plugins/swarmnet.sock: connect: connection refused")

    # The API

    async def request(self) -> None:
        await self._host.pause()
        while self.is_running and not self.serves:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        if not self.serves:
            raise DockerError(NO_ENGINE, "cannot connect")

    async def _list(self, filters="", **_):
        await self.request()
        listed = [_Handle(self, e.id) for e in self.all.values() if not filters or e.status == "exited"]
        await self._host.pause()
        return listed

    async def _list_networks(self, **_):
        await self.request()
        return self._mirrors

    async def _info(self):
        return {}

    async def _create_network(self, request):
        await self.request()
        self._mirrors = [request | {"Id": "mirror"}]
        return SimpleNamespace(id="mirror")

    async def stream(self, *_):
        await self.request()
        self._events = events = asyncio.Queue()

        async def read():
            while event := await events.get():
                yield event

        @asynccontextmanager
        async def response():
            yield SimpleNamespace(content=SimpleNamespace(iter_any=read))

        return response()
