"""This host among those that share the store: its index, and the lease that says that it is there."""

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
    """`host` is this one as the store knew it last; index 0: it has none yet."""

    def __init__(
        self, registry: Registry, store: KeyValueStore, host: shared.SharedHost, ttl_s: float
    ) -> None:
        self._registry, self._store, self._ttl_s = registry, store, ttl_s
        host.id = registry.host_id
        known = registry.picture.host_of(host.id)
        host.index = known.index if known is not None else 0
        self.host = host
        self.lease = ""
        """Empty while there is none."""
        self._scopes: tuple[dispatcher.ScopeReport, ...] = ()
        self._wake = asyncio.Event()
        self.last_error = ""
        self._refusal: SwarmnetError | None = None

    def check(self) -> None:
        """Raise why this host has no index; nothing while it may get one at once."""
        if self._refusal is not None and not self.host.index:
            raise self._refusal

    def report(self, scopes: Iterable[dispatcher.ScopeReport]) -> None:
        """What this host really has of the keys: others wait for it."""
        if (told := tuple(scopes)) != self._scopes:
            self._scopes = told
            self._wake.set()

    async def run(self) -> None:
        """Keeps this host registered in the store. Never returns."""
        while True:
            await self._registry.connected.wait()
            try:
                await self._register()
                await self._hold()
            except SwarmnetError as error:
                if error.message != self.last_error:
                    log.warning("not present in the cluster store", error=error.message)
                self.last_error, self._refusal = error.message, error
                await asyncio.sleep(_RETRY_S)

    async def _register(self) -> None:
        """Have an index, and tell how this host is reached."""
        while True:
            there = await self._registry.look(HOSTS)
            await self._take_over(list(there.hosts.values()))
            mine = there.host_of(self.host.id)
            if mine is None:
                indices = (key.removeprefix(HOSTS) for key in there.rows)
                used = {int(each) for each in indices if each.isdecimal()}  # also by what makes no sense
                free = self.host.index not in used and self.host.index
                self.host.index = free or next_index(used, 0, MAX_NODES, "hosts")
            else:
                self.host.index = mine.index
            key = f"{HOSTS}{self.host.index}"
            _, version = there.rows.get(key, (b"", ABSENT))
            # Written also as it was: whoever holds this host for dead sees that it is not (reaper.py).
            if await self._registry.put(key, self.host.SerializeToString(), expect=version):
                return

    async def _take_over(self, hosts: Iterable[shared.SharedHost]) -> None:
        """A host that was set up anew is another one at the same address: the old one's places are free."""
        for other in hosts:
            if other.id == self.host.id or other.data_path_address != self.host.data_path_address:
                continue
            if await self._registry.get(f"{PRESENT}{other.index}") is not None:
                raise FailedPrecondition(
                    f"host {other.hostname} has the address {other.data_path_address} already",
                    hint="Give each host its own: --cluster-advertise ADDR. If this is that host, set up "
                    "anew, it goes on by itself when the old lease is over.",
                )
            log.info("replaces a host that had this address", host=other.id)
            for key in self._registry.picture.claims_of(other.id):
                await self._registry.release(key)
            await self._registry.delete(f"{HOSTS}{other.index}")

    async def _hold(self) -> None:
        """Keeps the lease alive. Returns when it is over."""
        self.lease = await self._store.grant(self._ttl_s)
        try:
            await self._tell()
            self.last_error = ""
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._ttl_s / 3):
                        await self._wake.wait()
                if self._wake.is_set():
                    await self._tell()
                if not await self._store.keep(self.lease):
                    log.warning("the lease in the cluster store was over: taking another one")
                    return
        finally:
            self.lease = ""

    async def _tell(self) -> None:
        self._wake.clear()
        key = f"{PRESENT}{self.host.index}"
        presence = shared.SharedPresence(host_id=self.host.id, scopes=self._scopes).SerializeToString()
        row = await self._registry.get(key)
        version = row[1] if row is not None else ABSENT
        if not await self._registry.put(key, presence, expect=version, lease=self.lease):
            self._wake.set()  # an older lease of ours has just ended
