"""This host's registration in the cluster store: its index, and the lease that shows that it is alive."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.limits import MAX_NODES
from swarmnet.core.network.addresses import next_index
from swarmnet.core.network.kvstore.cache import HOSTS, PRESENT
from swarmnet.worker.network.kvstore.registry import Registry
from swarmnet.worker.network.kvstore.stores.store import ABSENT, KeyValueStore

log = structlog.get_logger()
_RETRY_S: Final = 1.0


class Presence:
    """Registers this host and keeps its lease. `host` is its record, with index 0 until one is allocated."""

    def __init__(
        self, registry: Registry, store: KeyValueStore, host: shared.SharedHost, ttl_s: float
    ) -> None:
        self._registry, self._store, self._ttl_s = registry, store, ttl_s
        host.id = registry.host_id
        known = registry.cache.host_of(host.id)
        host.index = known.index if known is not None else 0
        self.host = host
        self.lease = ""
        """The current lease id; empty while there is none."""
        self._scopes: tuple[dispatcher.ScopeReport, ...] = ()
        self._wake = asyncio.Event()
        self.last_error = ""
        self._error: SwarmnetError | None = None

    def check(self) -> None:
        """Raise the registration error, if one keeps this host from getting an index."""
        if self._error is not None and not self.host.index:
            raise self._error

    def report(self, scopes: Iterable[dispatcher.ScopeReport]) -> None:
        """Publish this host's key acknowledgements, which a rotation waits for."""
        if (reported := tuple(scopes)) != self._scopes:
            self._scopes = reported
            self._wake.set()

    async def run(self) -> None:
        """Keep this host registered in the store. Never returns."""
        while True:
            await self._registry.connected.wait()
            try:
                await self._register()
                await self._hold_lease()
            except SwarmnetError as error:
                if error.message != self.last_error:
                    log.warning("failed to register in the cluster store", error=error.message)
                self.last_error, self._error = error.message, error
                await asyncio.sleep(_RETRY_S)

    async def _register(self) -> None:
        """Write this host's record to the cluster store, allocating a host index if it has none."""
        while True:
            stored = await self._registry.read_prefix(HOSTS)
            await self._replace_predecessor(list(stored.hosts.values()))
            mine = stored.host_of(self.host.id)
            if mine is None:
                indices = (key.removeprefix(HOSTS) for key in stored.rows)
                used = {int(each) for each in indices if each.isdecimal()}  # including invalid entries
                free = self.host.index not in used and self.host.index
                self.host.index = free or next_index(used, 0, MAX_NODES, "hosts")
            else:
                self.host.index = mine.index
            key = f"{HOSTS}{self.host.index}"
            _, version = stored.rows.get(key, (b"", ABSENT))
            # Written even if unchanged: the new version stops a host that is reaping this one (reaper.py).
            if await self._registry.put(key, self.host.SerializeToString(), expect=version):
                return

    async def _replace_predecessor(self, hosts: Iterable[shared.SharedHost]) -> None:
        """Remove an earlier host with this address from the cluster store, with its endpoints' reservations.

        This happens after a reinstallation. Raise FailedPrecondition if that host still holds its lease.
        """
        for other in hosts:
            if other.id == self.host.id or other.data_path_address != self.host.data_path_address:
                continue
            if await self._registry.get(f"{PRESENT}{other.index}") is not None:
                raise FailedPrecondition(
                    f"host {other.hostname} has the address {other.data_path_address} already",
                    hint="Give each host its own address with --cluster-advertise ADDR. If this host was "
                    "reinstalled, it registers automatically when the old lease expires.",
                )
            log.info("replacing a host that had this address", host=other.id)
            for key in self._registry.cache.claims_of(other.id):
                await self._registry.release(key)
            await self._registry.delete(f"{HOSTS}{other.index}")

    async def _hold_lease(self) -> None:
        """Take this host's cluster store lease and keep renewing it. Return when it has expired."""
        self.lease = await self._store.grant(self._ttl_s)
        try:
            await self._publish()
            self.last_error = ""
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._ttl_s / 3):
                        await self._wake.wait()
                if self._wake.is_set():
                    await self._publish()
                if not await self._store.keep(self.lease):
                    log.warning("cluster store lease expired; taking a new one")
                    return
        finally:
            self.lease = ""

    async def _publish(self) -> None:
        self._wake.clear()
        key = f"{PRESENT}{self.host.index}"
        presence = shared.SharedPresence(host_id=self.host.id, scopes=self._scopes).SerializeToString()
        row = await self._registry.get(key)
        version = row[1] if row is not None else ABSENT
        if not await self._registry.put(key, presence, expect=version, lease=self.lease):
            self._wake.set()  # this host's previous lease has just expired
