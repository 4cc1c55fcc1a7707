"""The leases of a Docker engine's containers. All their state is in the attacher's records.

    RequestAddress   reserve a lease
    CreateEndpoint   key it by the engine's endpoint id, which is new on every start
    Join             hand the engine a veth, and connect it once the container's namespace exists
    DeleteEndpoint   detach

Before Docker 29, no call says which container it concerns. `reconcile` learns that, and the names, once the
container runs. Until then the lease has no names, so a container that gets another's lease gets only its
address.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from typing import Final

from aiodocker import Docker, DockerError
from aiohttp import ClientError

from swarmnet.core.docker.containers import identity_of
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmnet.core.network.leases import START_S, Key, Lease, State, Want
from swarmnet.worker.attach.attacher import Attacher
from swarmnet.worker.network.overlay.foreign import create_spare, delete_spare
from swarmnet.worker.orchestrator.docker.client import NO_ENGINE
from swarmnet.worker.plugins.client import Document

_OWNER: Final = "docker"
_CALL_S: Final = 25.0
"""The time limit of a driver call. A starting engine serves no request until its calls have ended."""
_LOCKED_S: Final = 0.5
_AGAIN: Final = "Start the container again."


class Spares:
    """The veth pairs whose one end the engine moves into a container."""

    async def create(self, lease: Lease) -> str:
        """Return the name of a new pair's end for the engine. Raise OSError."""
        return await asyncio.to_thread(create_spare, lease.id, lease.endpoint.mac)

    async def delete(self, lease: Lease) -> None:
        await asyncio.to_thread(delete_spare, lease.id)


class Endpoints:
    """Attaches an engine's containers. `wake` requests a call of `reconcile`."""

    def __init__(
        self,
        engine: Docker,
        attacher: Callable[[], Attacher | None],
        spares: Spares,
        wake: Callable[[], None],
    ) -> None:
        self._engine, self._get_attacher, self._spares, self._wake = engine, attacher, spares, wake
        self.is_engine_up = False
        """False while the engine's API does not answer, as when it restarts its containers."""

    @property
    def _attacher(self) -> Attacher:
        if (attacher := self._get_attacher()) is None:
            raise FailedPrecondition(
                "This node is not part of a swarm", hint="Join one: see `swarmnet swarm join --help`."
            )
        return attacher

    async def reserve(self, network_id: str, address: str, name: str = "") -> str:
        """Reserve `address`, or any if it is empty, and return it with its prefix length.

        `name` is the container's, if the engine has sent it.
        """
        token = secrets.token_hex(6)
        want = Want(Key(_OWNER, "", token), network_id, (f"docker-{token}",), address)
        self._attacher.drop_stopped()  # an engine that has crashed skips DeleteEndpoint
        if not address:
            free = [e for e in self._leases() if e.state is State.RETAINED and e.network == network_id]
            want = await self._with_candidates(want, free, name)
        if len(want.starting) > 1 and not self.is_engine_up:
            # If this refuses them, `Restarts` starts them one at a time, so that each is recognised.
            await self._attacher.allow_exchange(network_id)
        return _address(await self._attacher.reserve(want, timeout_s=_CALL_S))

    async def release(self, address: str) -> None:
        """Give back a fixed address that was not connected, so that its container can ask for it again.

        Any other may be the next container's by now. Its own lease ends with its endpoint or its time limit.
        """
        for each in self._leases():
            if each.is_fixed and each.has_address(address) and each.mount is None:
                await self.delete(each.key.interface)

    async def create(self, endpoint_id: str, address: str, mac: str) -> Document:
        """Give an endpoint its reserved lease, and return the interface's fields that the engine lacks."""
        lease = next(
            (e for e in self._leases() if e.state is State.REQUESTED and e.has_address(address)), None
        )
        if lease is None:
            raise Unavailable(f"address {address} is not reserved", hint=_AGAIN)
        if mac and mac != lease.endpoint.mac:
            await self._attacher.detach(lease.key)
            raise InvalidArgument(
                "on a swarm network, the MAC address follows from the IP address", hint="Omit --mac-address."
            )
        self._attacher.claim(lease.key, endpoint_id)
        ipv6 = next((each for each in lease.endpoint.addresses if ":" in each), "")
        return {"MacAddress": "" if mac else lease.endpoint.mac, "AddressIPv6": ipv6}

    async def join(self, endpoint_id: str, namespace: str) -> tuple[str, Lease]:
        """Return the name of an interface for the engine to move into `namespace`, and its lease."""
        if (lease := self._find(endpoint_id)) is None or lease.state is not State.RESERVED:
            raise Unavailable("the container's address has expired", hint=_AGAIN)
        try:
            link = await self._spares.create(lease)
        except OSError as error:
            hint = "Run `swarmnet doctor` on this host."
            raise FailedPrecondition(f"cannot create the container's interface: {error}", hint=hint) from None
        await self._attacher.join(lease.key, namespace, timeout_s=_CALL_S)
        self._wake()
        return link, lease

    async def delete(self, endpoint_id: str) -> None:
        if (lease := self._find(endpoint_id)) is not None and lease.state is not State.RETAINED:
            await self._spares.delete(lease)
            if (lease := self._find(endpoint_id)) is not None:  # it may have been identified meanwhile
                await self._attacher.detach(lease.key)
            self._wake()

    async def reconcile(self) -> None:
        """Identify the running containers, and end the leases that the engine no longer needs."""
        if not (before := self._leases()):
            return
        running, existing, now = {}, set(), asyncio.get_running_loop().time()
        for container in await self._engine.containers.list(all=True):
            existing.add(container.id)
            for each in ((container["NetworkSettings"] or {}).get("Networks") or {}).values():
                if each["EndpointID"]:
                    running[each["EndpointID"]] = container
        for lease in before:
            key = lease.key
            if not self._is_unchanged(lease):  # the list may be older than the change
                self._wake()
            elif lease.state is State.RETAINED:
                if key.container_id not in existing:
                    await self._attacher.detach(key, retain=False)
            elif key.interface in running:
                await self._identify(lease, running[key.interface].id, running[key.interface]["Names"])
            elif lease.is_identified:  # the engine has listed it before, so its DeleteEndpoint was lost
                await self._attacher.detach(key, retain=key.container_id in existing)
            elif lease.state is not State.REQUESTED and now < lease.expires_at + START_S:
                self._wake()  # the engine lists an endpoint only once its container has started

    def _is_unchanged(self, lease: Lease) -> bool:
        current = self._attacher.get(lease.key)
        return current is not None and (current.state, current.is_identified) == (
            lease.state,
            lease.is_identified,
        )

    async def _identify(self, lease: Lease, container_id: str, listed_names: Sequence[str]) -> None:
        if lease.is_identified and f"/{lease.identity.names[0]}" in listed_names:
            return
        if lease.state is not State.CONNECTED:  # its key must stay the same while it connects
            self._wake()
            return
        container = await self._engine.containers.container(container_id).show()
        if self._is_unchanged(lease) and (identity := identity_of(container, lease.key.interface)):
            self._attacher.identify(lease.key, container_id, identity)
        else:
            self._wake()

    async def _with_candidates(self, want: Want, free: Sequence[Lease], name: str) -> Want:
        """Say which of the free leases' containers may be the one that is starting, and which are stopped.

        This only decides whether a container gets its previous address, and spares a stopped one's lease.
        """
        ids = sorted({each.key.container_id for each in free})
        if name:
            own = {each.key.container_id for each in free if each.identity.names[:1] == (name,)}
            if own or not self.is_engine_up:
                return want._replace(starting=frozenset(own))
        if not self.is_engine_up:
            return want._replace(starting=frozenset(ids))
        states = dict(zip(ids, await asyncio.gather(*map(self._state_of, ids)), strict=True))
        starting = frozenset(id_ for id_, state in states.items() if state == "locked" and not name)
        return want._replace(starting=starting, stopped=frozenset(e for e in ids if states[e] == "exited"))

    async def _state_of(self, container_id: str) -> str:
        """Return a container's status, or "locked" if inspecting it blocks, as while the engine starts it."""
        try:
            async with asyncio.timeout(_LOCKED_S):
                return str((await self._engine.containers.container(container_id).show())["State"]["Status"])
        except DockerError as error:
            return "locked" if error.status == NO_ENGINE else "removed"
        except ClientError, TimeoutError:
            return "locked"

    def _leases(self) -> list[Lease]:
        return [] if (attacher := self._get_attacher()) is None else attacher.leases(_OWNER)

    def _find(self, endpoint_id: str) -> Lease | None:
        return next((each for each in self._leases() if each.key.interface == endpoint_id), None)


def _address(lease: Lease) -> str:
    """Return a lease's IPv4 address, or else its IPv6 address."""
    return min(lease.endpoint.addresses, key=lambda each: ":" in each)
