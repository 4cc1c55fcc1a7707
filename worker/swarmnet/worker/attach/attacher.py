"""The one operation that attaches a container's namespace to a network, for every runtime.

The records say which leases this node wants, and the grants which ones it may use.

    record and grant   a connected lease is an endpoint of its namespace's sandbox
    only a grant       it is reported as complete, so releasing needs no call to a manager
    only a record      it is suspended and will return, or it is lost and its address is requested again
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.ids import make_id
from swarmnet.core.network.addresses import bare
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import LocalEndpoint
from swarmnet.host.aio.jobs import Jobs
from swarmnet.worker.attach import mounts, sandboxes
from swarmnet.worker.attach.records import Key, Lease, Namespace, Records, Request
from swarmnet.worker.attach.source import Grants, LeaseSource
from swarmnet.worker.network.interface import NetworkStatus, Sandbox, SandboxStatus
from swarmnet.worker.plugins.client import ATTACH_TIMEOUT_S

log = structlog.get_logger()

RETAIN_S: Final = 120.0
"""How long a lease lasts without a container. It keeps the network's keys on the node, so it is short."""
RETAIN_AT_START_S: Final = 300.0
"""The same after the worker's start, when the runtime may still be booting."""
_SOURCE_S: Final = 45.0
_SESSION_S: Final = 2.0
_SHORTEST_CONNECT_S: Final = 10.0
_SWEEP_S: Final = 5.0


class Attacher:
    """Keeps this node's leases, and the sandboxes of the connected ones.

    `wake` requests a reconciliation pass. `remove_sandbox` is used only before the first assignment, when no
    pass can run.
    """

    def __init__(
        self,
        records: Records,
        source: LeaseSource,
        *,
        wake: Callable[[], None],
        remove_sandbox: Callable[[str], Awaitable[None]],
    ) -> None:
        self._records, self._source, self._wake, self._remove_sandbox = records, source, wake, remove_sandbox
        self._leases = {each.key: each for each in records.load()}
        self._grants, self._is_assigned = Grants(), False
        self._expiry: dict[Key, float] = {}
        """The time at which each lease is released unless it is connected."""
        self._connecting: set[Key] = set()
        self._calls: dict[Key, frozenset[str]] = {}
        """The ids that were assigned before each open request. Any other may be the request's result."""
        self._in_pass: set[str] = set()
        """The ids of the leases that are in use in the latest pass."""
        self._statuses: Mapping[str, SandboxStatus] = {}
        self._passes_begun = self._passes_done = 0
        self._changed, self._sweep_now = asyncio.Event(), asyncio.Event()
        self._locks: WeakValueDictionary[Key, asyncio.Lock] = WeakValueDictionary()
        self._repairing: set[Key] = set()
        self._errors: dict[Key, str] = {}
        self._drop_stopped(self._leases.values())

    # The adapters' calls

    async def attach(self, request: Request, *, timeout_s: float = ATTACH_TIMEOUT_S) -> Lease:
        """Reserve and connect a lease, and return once the namespace can send packets."""
        key, deadline = request.key, _now() + timeout_s
        async with self._lock(key):
            await self._check_detached(key)
            with mounts.entered(*request.namespace):  # bad input must cost no lease
                mounts.free_interface(request.interface)
            known = self._leases.get(key)
            lease = await self._reserve(key, request.network, request.names, request.address, timeout_s)
            try:
                left_s = max(deadline - _now(), _SHORTEST_CONNECT_S)
                await self._connect(lease, request.namespace, request.interface, request.ports, left_s)
            except Exception:
                self._disconnect(lease, retain=known is not None)
                self._wake()
                raise
            return lease

    async def reserve(
        self,
        key: Key,
        network: str,
        names: Sequence[str],
        address: str = "",
        *,
        note: str = "",
        timeout_s: float = _SOURCE_S,
    ) -> Lease:
        """Return a lease to connect: the key's last one, a retained one with `address`, or a new one."""
        async with self._lock(key):
            await self._check_detached(key)
            return await self._reserve(key, network, names, address, timeout_s, note=note)

    async def connect(
        self,
        key: Key,
        namespace: Namespace,
        interface: str,
        ports: Sequence[HostPort] = (),
        *,
        timeout_s: float = ATTACH_TIMEOUT_S,
    ) -> Lease:
        """Connect a reserved lease. Without an `interface`, the runtime moves and names it."""
        async with self._lock(key):
            await self._check_detached(key)
            await self._connect(lease := self._require(key), namespace, interface, ports, timeout_s)
            return lease

    async def rename(self, key: Key, names: Sequence[str]) -> None:
        """Change a lease's DNS names. They take effect once a manager has signed them."""
        async with self._lock(key):
            self._records.save(replace(lease := self._require(key), names=tuple(names)))
            lease.names = tuple(names)
            self._sweep_now.set()

    async def publish(self, key: Key, ports: Sequence[HostPort]) -> None:
        """Replace a connected lease's published ports. On failure the old ones stay."""
        async with self._lock(key):
            lease = self.check(key)
            old, lease.ports = lease.ports, tuple(ports)
            try:
                await self._apply(lease, ATTACH_TIMEOUT_S)
            except SwarmnetError:
                lease.ports = old
                await self._run_pass()
                raise

    async def rekey(self, old: Key, new: Key) -> None:
        """Give a lease another key, whose own lease is released. Raise AlreadyExists if that is connected."""
        if old == new:
            return
        async with self._lock(min(old, new)), self._lock(max(old, new)):
            await self._check_detached(new)
            self._store(replace(self._require(old), key=new))
            self._forget(old)
            self._wake()

    async def detach(self, key: Key, *, retain: bool = True) -> None:
        """Remove a lease's interface, if it has one. Retain the lease for a restart, or release it."""
        async with self._lock(key):
            if (lease := self._leases.get(key)) is None or (retain and lease.is_retained):
                return
            sandbox_id = lease.sandbox_id
            self._disconnect(lease, retain=retain)
            self._wake()
            if sandbox_id and self._is_assigned:
                await self._run_pass()
            elif sandbox_id and not self.has_sandbox(sandbox_id):
                await self._remove_sandbox(sandbox_id)

    async def collect(self, owner: str, valid: Collection[Key]) -> None:
        """Release all of an owner's leases but the `valid` ones and those that are retained."""
        stale = [each.key for each in self.leases(owner) if each.key not in valid and not each.is_retained]
        await asyncio.gather(*(self.detach(key, retain=False) for key in stale))

    def adopt(self, lease: Lease) -> None:
        """Add a lease that an older release has connected."""
        self._leases[lease.key] = lease
        with suppress(ResourceExhausted):
            self._records.save(lease)

    def get(self, key: Key) -> Lease | None:
        return self._leases.get(key)

    def leases(self, owner: str) -> list[Lease]:
        return [each for key, each in self._leases.items() if key.owner == owner]

    def check(self, key: Key) -> Lease:
        """Return a connected lease, or raise NotFound."""
        if (lease := self._require(key)).mount is None:
            raise _not_attached(key)
        return lease

    def sandbox(self, key: Key) -> Sandbox | None:
        lease = self._leases.get(key)
        return next((each for each in self._sandboxes() if lease and each.id == lease.sandbox_id), None)

    def has_sandbox(self, sandbox_id: str) -> bool:
        return any(each.sandbox_id == sandbox_id for each in self._leases.values())

    async def require_source(self, timeout_s: float = _SESSION_S, *, network: str = "") -> None:
        """Raise unless new leases can be requested within that time, on `network` if one is given."""
        async with self._source_deadline(timeout_s):
            await self._wait(self._source.is_connected)
            if network:
                await self._source.check_network(network)
        self._source.check("")

    # Reconciliation

    def assign(self, grants: Grants) -> None:
        """Take the leases of a new assignment. A pass must follow."""
        self._grants, self._is_assigned = grants, True
        for key, lease in list(self._leases.items()):
            old, lease.endpoint = lease.endpoint, grants.endpoints.get(lease.id, lease.endpoint)
            if old.addresses != lease.endpoint.addresses:
                self.adopt(lease)
            is_lost = grants.has_lost(lease.id)
            if lease.is_retained and (is_lost or lease.id in grants.recalled or not grants.can_retain):
                self._forget(key)
            elif is_lost and not self._source.replaces_lost:
                self._disconnect(lease, retain=False)
            elif is_lost and key not in self._errors:
                self._sweep_now.set()
        self._notify()

    def begin_pass(self) -> list[Sandbox]:
        """Count a new reconciliation pass, and return the containers' sandboxes."""
        self._passes_begun += 1
        self._in_pass = {e.id for e in self._leases.values() if e.mount} & self._grants.endpoints.keys()
        return self._sandboxes()

    def end_pass(self, status: NetworkStatus) -> dict[str, dispatcher.TaskStatus]:
        """Record the result of a pass, and return the leases' statuses for their source."""
        self._statuses, self._passes_done = status.sandboxes, self._passes_begun
        self._notify()
        held = {e.id: sandboxes.status_of(e) for e in self._leases.values() if e.id in self._grants.endpoints}
        ended = self._grants.assigned.intersection(*self._calls.values()).difference(held, self._in_pass)
        return held | {e: dispatcher.TaskStatus(task_id=e, state=types.TASK_STATE_COMPLETE) for e in ended}

    async def run(self) -> None:
        """Detach the containers that are gone, and expire, replace and rename leases. Never returns."""
        jobs = Jobs()
        try:
            while True:
                self._sweep_now.clear()
                self._sweep(jobs)
                self._records.update_copy()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_SWEEP_S):
                        await self._sweep_now.wait()
        finally:
            self._records.update_copy()
            await jobs.cancel()
            await self._records.close()

    def _sweep(self, jobs: Jobs) -> None:
        idle = [each for key, each in self._leases.items() if not self._lock(key).locked()]
        if self._drop_stopped(idle):
            self._wake()
        if not (self._is_assigned and self._source.is_connected()):
            return  # releasing a lease now would free nothing
        for lease in idle:
            if (key := lease.key) not in self._leases or key in self._repairing:
                continue
            if lease.mount is None and self._expiry.setdefault(key, _now() + RETAIN_AT_START_S) <= _now():
                self._forget(key)
                self._wake()
            elif self._needs_names(lease) or (lease.mount and self._grants.has_lost(lease.id)):
                self._repairing.add(key)
                jobs.start(self._repair(lease))

    def _drop_stopped(self, leases: Iterable[Lease]) -> bool:
        """Disconnect those of `leases` whose namespace is gone, and any that a plugin has detached."""
        keys = {*self._records.take_detached(), *(each.key for each in leases if each.has_vanished())}
        for key in keys & self._leases.keys():
            self._disconnect(self._leases[key], retain=True)
        return bool(keys)

    def _needs_names(self, lease: Lease) -> bool:
        granted = self._grants.endpoints.get(lease.id)
        return granted is not None and not lease.is_retained and granted.names not in ((), lease.names)

    async def _repair(self, lease: Lease) -> None:
        """Replace a lost lease or send its names. It takes no lock, so that `detach` never waits for it."""
        key = lease.key
        try:
            async with self._source_deadline(_SOURCE_S):
                if self._grants.has_lost(lease.id):
                    await self._replace(lease)
                else:
                    await self._source.rename(lease.id, lease.names)
            self._errors.pop(key, None)
        except SwarmnetError as error:
            if key in self._leases and self._errors.get(key) != error.message:
                log.warning("failed to update a lease", container=key.container_id, error=error.message)
                self._errors[key] = error.message
        finally:
            self._repairing.discard(key)

    async def _replace(self, lease: Lease) -> None:
        # By id: never join another network of the same name.
        key, network, old = lease.key, lease.endpoint.network_id, lease.endpoint.addresses
        await self._wait(lambda: lease.id not in self._grants.assigned)  # it still holds the address
        try:
            granted = await self._acquire(key, network, lease.names, bare(old[0]) if old else "")
        except AlreadyExists:
            if lease.is_fixed or not lease.interface:  # only the runtime could renumber its interface
                raise
            granted = await self._acquire(key, network, lease.names, "")
        if self._leases.get(key) is lease and lease.mount is not None:
            lease.id, lease.endpoint = granted
            if (new := lease.endpoint.addresses) != old:
                log.warning("container's address changed", container=key.container_id, address=new[0])
            self._records.save(lease)

    # The steps

    async def _check_detached(self, key: Key) -> None:
        if self._drop_stopped([self._leases[key]] if key in self._leases else []) and self._is_assigned:
            await self._run_pass()
        if (lease := self._leases.get(key)) is not None and lease.mount is not None:
            raise AlreadyExists(f"container {key.container_id} is already attached as {key.interface}")

    async def _reserve(
        self, key: Key, network: str, names: Sequence[str], address: str, timeout_s: float, *, note: str = ""
    ) -> Lease:
        address = _canonical(address)

        def is_decided() -> bool:
            if (old := self._reusable(key, network, address)) is not None:
                return old.id in self._grants.endpoints
            return self._source.is_connected() and not (address and self._is_releasing(address))

        async with self._source_deadline(min(timeout_s, _SOURCE_S)):
            await self._wait(is_decided)
            if (old := self._reusable(key, network, address)) is not None:
                id_, endpoint = old.id, old.endpoint
            else:
                self._source.check(address)
                id_, endpoint = await self._acquire(key, network, names, address)
        self._store(lease := Lease(key, id_, network, endpoint, tuple(names), bool(address), note=note))
        if old is not None and old.key != key:
            self._forget(old.key)
        self._wake()
        return lease

    def _reusable(self, key: Key, network: str, address: str) -> Lease | None:
        for each in self._leases.values():
            if (
                (each.key == key or (address and each.is_retained))
                and network in (each.network, each.endpoint.network_id)
                and (not address or address in map(bare, each.endpoint.addresses))
                and not (self._is_assigned and self._grants.has_lost(each.id))
            ):
                return each
        return None

    def _is_releasing(self, address: str) -> bool:
        """Report whether a lease that this node has given up still holds an address."""
        released = self._grants.endpoints.keys() - {each.id for each in self._leases.values()}
        return any(address in map(bare, self._grants.endpoints[id_].addresses) for id_ in released)

    async def _acquire(
        self, key: Key, network: str, names: Sequence[str], address: str
    ) -> tuple[str, LocalEndpoint]:
        """Get a new lease's id and endpoint. It is released unless the caller records it before awaiting."""
        await self._wait(lambda: key not in self._calls)
        self._calls[key] = self._grants.assigned
        try:
            id_ = await self._source.acquire(key, network, names, address)
            await self._wait(lambda: id_ in self._grants.endpoints)
            return id_, self._grants.endpoints[id_]
        finally:
            del self._calls[key]
            self._wake()

    async def _connect(
        self, lease: Lease, namespace: Namespace, interface: str, ports: Sequence[HostPort], timeout_s: float
    ) -> None:
        self._join(lease, namespace, interface)
        lease.path, lease.ports, lease.is_retained = namespace.path, tuple(ports), False
        self._connecting.add(lease.key)
        try:
            await self._apply(lease, timeout_s)
        except Exception:
            self._leave(lease)
            with suppress(Unavailable):
                await self._run_pass(_SHORTEST_CONNECT_S)
            raise
        finally:
            self._connecting.discard(lease.key)
        if self._needs_names(lease):
            self._sweep_now.set()
        log.info("container attached", container=lease.key.container_id, task=lease.id)

    def _join(self, lease: Lease, namespace: Namespace, interface: str) -> None:
        """Add a lease to its namespace's sandbox, which is new if it is the first."""
        with mounts.entered(*namespace) as inode:
            others = [each for each in self._leases.values() if each.mount and each.mount.inode == inode]
            if any(each.endpoint.network_id == lease.endpoint.network_id for each in others):
                raise AlreadyExists(
                    f"the container is already on network {lease.network}", hint="Disconnect it first."
                )
            lease.interface = interface and mounts.free_interface(interface, [e.interface for e in others])
            lease.position = max((each.position + 1 for each in others), default=0)
            if others:
                lease.mount = others[0].mount
                return
            is_taken = lease.id in self._statuses or self.has_sandbox(lease.id)
            id_ = make_id(secrets.token_bytes(16)) if is_taken else lease.id
            needs_egress = not mounts.has_default_route() if interface == mounts.ANY_INTERFACE else interface
            lease.mount = mounts.Mount.create(
                self._records.folder, inode, id_, needs_egress=bool(needs_egress)
            )

    def _leave(self, lease: Lease) -> None:
        mount = lease.mount
        lease.disconnect()
        if mount is not None and not self.has_sandbox(mount.sandbox_id):
            mounts.unmount(Path(mount.path))

    async def _apply(self, lease: Lease, timeout_s: float) -> None:
        """Wait until the data path has a changed lease, and save it. Raise Unavailable if that fails."""
        begun, problem = self._passes_begun, "timed out waiting for the data path"
        self._wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait(lambda: self._passes_done > begun)
                while True:
                    status = self._statuses.get(lease.sandbox_id)
                    problem, is_final = sandboxes.problem_of(lease, status, self._grants)
                    if is_final:
                        break
                    await self._changed.wait()
        if problem:
            raise Unavailable(
                f"cannot attach to network {lease.network}: {problem}",
                hint="Run `swarmnet doctor` on this host, and try again.",
            )
        self._records.save(lease)

    def _disconnect(self, lease: Lease, *, retain: bool) -> None:
        if lease.mount is not None:
            log.info("container detached", container=lease.key.container_id, task=lease.id)
        self._leave(lease)
        lease.is_retained = True
        can_retain = self._grants.can_retain and not self._grants.has_lost(lease.id)
        if retain and (not self._is_assigned or (can_retain and lease.id not in self._grants.recalled)):
            with suppress(ResourceExhausted):
                self._store(lease)
                return
        self._forget(lease.key)

    def _store(self, lease: Lease) -> None:
        self._records.save(lease)
        self._leases[lease.key], self._expiry[lease.key] = lease, _now() + RETAIN_S

    def _forget(self, key: Key) -> None:
        self._records.remove(key)
        for each in (self._leases, self._expiry, self._errors):
            each.pop(key, None)

    def _require(self, key: Key) -> Lease:
        if (lease := self._leases.get(key)) is None:
            raise _not_attached(key)
        return lease

    def _sandboxes(self) -> list[Sandbox]:
        return sandboxes.build(self._leases.values(), self._grants, self._connecting)

    # Waiting

    @asynccontextmanager
    async def _source_deadline(self, timeout_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            reason = "this node has no connection to a manager"
            if self._source.is_connected():
                reason = f"no address was granted within {timeout_s:.0f} s"
            raise Unavailable(
                f"cannot attach containers now: {reason}",
                hint="Try again later. `swarmnet info` shows the cause.",
            ) from None

    async def _run_pass(self, timeout_s: float = ATTACH_TIMEOUT_S) -> None:
        begun = self._passes_begun
        self._wake()
        try:
            await asyncio.wait_for(self._wait(lambda: self._passes_done > begun), timeout_s)
        except TimeoutError:
            raise Unavailable("timed out waiting for the data path", hint="Try again.") from None

    async def _wait(self, condition: Callable[[], bool]) -> None:
        """Test a condition after each assignment and pass until it holds."""
        while not condition():
            await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _lock(self, key: Key) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())


def _now() -> float:
    return asyncio.get_running_loop().time()


def _canonical(address: str) -> str:
    try:
        return address and str(ip_address(address))
    except ValueError:
        raise InvalidArgument(f"invalid IP address {address!r}", hint="Use one such as 10.0.1.9.") from None


def _not_attached(key: Key) -> NotFound:
    return NotFound(f"container {key.container_id} is not attached as {key.interface}")
