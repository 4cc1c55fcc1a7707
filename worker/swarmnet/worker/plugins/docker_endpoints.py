"""The leases of a Docker engine's containers.

    RequestAddress   reserve a lease
    CreateEndpoint   key it by the engine's endpoint id, which is new on every start
    Join             hand the engine a veth, and connect it once the container's namespace exists
    DeleteEndpoint   detach

No call says which container it concerns. `reconcile` learns that, and the names, once the container runs.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog
from aiodocker import Docker, DockerError
from aiohttp import ClientError

from swarmnet.core.docker.containers import dns_names
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.network.addresses import bare
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.attach.records import Key, Lease, Namespace
from swarmnet.worker.network.overlay.foreign import create_spare, delete_spare
from swarmnet.worker.orchestrator.docker.client import NO_ENGINE
from swarmnet.worker.plugins.client import Document

log = structlog.get_logger()

_OWNER: Final = "docker"
_CALL_S: Final = 25.0
"""The time limit of a driver call. A starting engine serves no request until its calls have ended."""
_START_S: Final = 120.0
"""How long the engine may take to start a container that has an address."""
_LOCKED_S: Final = 0.5
_NAMESPACE_POLL_S: Final = 0.005


class Endpoints:
    """Attaches an engine's containers. `wake` requests a call of `reconcile`.

    A lease's key holds the container's id, if it is known, and the endpoint's id.
    """

    def __init__(
        self, engine: Docker, attacher: Callable[[], Attacher | None], jobs: Jobs, wake: Callable[[], None]
    ) -> None:
        self._engine, self._get_attacher, self._jobs, self._wake = engine, attacher, jobs, wake
        self._reserved: dict[str, Key] = {}
        """The leases that have no endpoint yet, by address."""
        self._starting: dict[str, float] = {}
        """The endpoints that the engine does not list yet, each with a deadline."""
        self._connecting: set[str] = set()
        self._listed_names: dict[str, list[str]] = {}
        """For each endpoint, its container's names when it was last inspected."""

    @property
    def _attacher(self) -> Attacher:
        if (attacher := self._get_attacher()) is None:
            raise FailedPrecondition(
                "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
            )
        return attacher

    async def reserve(self, network_id: str, address: str) -> str:
        """Reserve `address`, or any if it is empty, and return it with its prefix length."""
        token = secrets.token_hex(6)
        key, names = Key(_OWNER, "", token), [f"docker-{token}"]
        if (previous := await self._previous(network_id, address)) is not None:
            key, names = previous.key, list(previous.names)
        self._starting[key.interface] = time.monotonic() + _START_S
        try:
            lease = await self._attacher.reserve(key, network_id, names, address, timeout_s=_CALL_S)
        except BaseException:
            self._starting.pop(key.interface, None)
            raise
        self._reserved[bare(_address(lease))] = key
        return _address(lease)

    async def release(self, address: str) -> None:
        """Undo `reserve`, unless an endpoint was created with the address."""
        if (key := self._reserved.pop(address, None)) is not None:
            await self.delete(key.interface)

    async def create(self, endpoint_id: str, address: str, mac: str) -> Document:
        """Give an endpoint its reserved lease, and return the interface's fields that the engine lacks."""
        key = self._reserved.get(address)
        if key is None or (lease := self._attacher.get(key)) is None:
            raise Unavailable(f"address {address} is not reserved", hint="Start the container again.")
        if mac and mac != lease.endpoint.mac:
            raise InvalidArgument(
                "on a swarm network, the MAC address follows from the IP address", hint="Omit --mac-address."
            )
        self._starting[endpoint_id] = time.monotonic() + _START_S
        await self._attacher.rekey(key, key._replace(interface=endpoint_id))
        del self._reserved[address]
        self._starting.pop(key.interface, None)
        ipv6 = next((each for each in lease.endpoint.addresses if ":" in each), "")
        return {"MacAddress": "" if mac else lease.endpoint.mac, "AddressIPv6": ipv6}

    async def join(self, endpoint_id: str, namespace: str) -> tuple[str, Lease]:
        """Return the name of an interface for the engine to move into `namespace`, and its lease."""
        if (lease := self._find(endpoint_id)) is None:
            raise Unavailable("the container's address has expired", hint="Start the container again.")
        try:
            link = await asyncio.to_thread(create_spare, lease.id, lease.endpoint.mac)
        except OSError as error:
            raise FailedPrecondition(f"cannot create the container's interface: {error}") from None
        if _exists(namespace):
            await self._attacher.connect(lease.key, Namespace(namespace), "", timeout_s=_CALL_S)
            self._wake()
        else:  # before Docker 28, it appears after the last driver call
            self._connect_later(endpoint_id, namespace)
        return link, lease

    async def delete(self, endpoint_id: str) -> None:
        self._starting.pop(endpoint_id, None)
        self._listed_names.pop(endpoint_id, None)
        self._connecting.discard(endpoint_id)
        if (lease := self._find(endpoint_id)) is not None:
            await asyncio.to_thread(delete_spare, lease.id)
            await self._attacher.detach(lease.key, retain=bool(lease.key.container_id))
            self._wake()

    async def reconcile(self) -> None:
        """Publish the running containers' names, and release the leases that the engine no longer needs."""
        self._starting = {id_: end for id_, end in self._starting.items() if end > time.monotonic()}
        if not (keys := [each.key for each in self._leases()]):
            return
        running, stopped = {}, set()
        for container in await self._engine.containers.list(all=True):
            for each in ((container["NetworkSettings"] or {}).get("Networks") or {}).values():
                if each["EndpointID"]:
                    running[each["EndpointID"]] = container
                if not each["EndpointID"] or container["State"] not in ("running", "paused"):
                    stopped.add(container.id)
        for key in keys:
            if (lease := self._attacher.get(key)) is None or (id_ := key.interface) in self._connecting:
                continue
            if id_ in running:
                if not lease.is_retained and self._listed_names.get(id_) != running[id_]["Names"]:
                    names = running[id_]["Names"]
                    await self._identify(id_, await self._engine.containers.container(running[id_].id).show())
                    self._listed_names[id_] = names
            elif id_ in self._starting:
                self._wake()
            else:
                await self._attacher.detach(key, retain=key.container_id in stopped)

    async def _identify(self, endpoint_id: str, container: Document) -> None:
        if (lease := self._find(endpoint_id)) is None or lease.is_retained:
            return
        key = lease.key._replace(container_id=container["Id"])
        if key != lease.key:
            await self._attacher.rekey(lease.key, key)
        await self._attacher.rename(key, dns_names(container, endpoint_id))
        self._starting.pop(endpoint_id, None)
        if not lease.sandbox_id:  # the worker restarted while the container started
            self._connect_later(endpoint_id, container["NetworkSettings"]["SandboxKey"])

    def _connect_later(self, endpoint_id: str, namespace: str) -> None:
        self._connecting.add(endpoint_id)
        self._jobs.start(self._connect(endpoint_id, namespace))

    async def _connect(self, endpoint_id: str, namespace: str) -> None:
        deadline = time.monotonic() + _START_S
        try:
            while endpoint_id in self._connecting and not _exists(namespace) and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(_NAMESPACE_POLL_S)
            if endpoint_id in self._connecting and (lease := self._find(endpoint_id)) is not None:
                await self._attacher.connect(lease.key, Namespace(namespace), "")
        except SwarmnetError as error:
            if endpoint_id in self._connecting:
                log.warning("failed to connect a Docker container", namespace=namespace, error=str(error))
        finally:
            self._connecting.discard(endpoint_id)
            self._wake()

    async def _previous(self, network_id: str, address: str) -> Lease | None:
        """Return the retained lease of the container that is starting, if only one can be meant."""
        leases = [e for e in self._leases() if e.endpoint.network_id == network_id and self._is_free(e)]
        if address:
            return next((each for each in leases if bare(_address(each)) == address), None)
        answers = await asyncio.gather(*(self._may_be_starting(each.key.container_id) for each in leases))
        leases = [each for each, yes in zip(leases, answers, strict=True) if yes and self._is_free(each)]
        return leases[0] if len(leases) == 1 else None

    def _is_free(self, lease: Lease) -> bool:
        return (
            lease.is_retained and bool(lease.key.container_id) and lease.key.interface not in self._starting
        )

    async def _may_be_starting(self, container_id: str) -> bool:
        """Report whether inspecting a container blocks, as it does while the engine starts it."""
        try:
            async with asyncio.timeout(_LOCKED_S):
                await self._engine.containers.get(container_id)
        except DockerError as error:
            return error.status == NO_ENGINE
        except (ClientError, TimeoutError):
            return True
        return False

    def _leases(self) -> list[Lease]:
        return [] if (attacher := self._get_attacher()) is None else attacher.leases(_OWNER)

    def _find(self, endpoint_id: str) -> Lease | None:
        return next((each for each in self._leases() if each.key.interface == endpoint_id), None)


def _exists(namespace: str) -> bool:
    """Report whether a namespace is mounted at a path. The engine creates an empty file first."""
    with suppress(OSError):
        return os.stat(namespace).st_dev == os.stat("/proc/self/ns/net").st_dev
    return False


def _address(lease: Lease) -> str:
    """Return a lease's IPv4 address, or else its IPv6 address."""
    return min(lease.endpoint.addresses, key=lambda each: ":" in each)
