"""Release of the addresses and names that dead hosts hold in the cluster store.

Every host tracks which hosts are silent, and the present host with the lowest index acts. A host that returns
reclaims what is still free and ends its other endpoints (local_endpoints.py).
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.network.kvstore.cache import HOSTS, PRESENT
from swarmnet.worker.network.kvstore.registry import Registry

log = structlog.get_logger()
_POLL_S: Final = 10.0


class Reaper:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def run(self) -> None:
        """Periodically release the addresses and names that dead hosts hold in the store. Never returns."""
        while True:
            await self._registry.connected.wait()
            try:
                await self._reap()
            except SwarmnetError as error:
                log.warning("failed to release the claims of dead hosts", error=error.message)
            await asyncio.sleep(_POLL_S)

    async def _reap(self) -> None:
        cache = self._registry.cache
        dead_hosts = cache.dead_hosts(self._registry.now())
        first = cache.present.get(min(cache.present, default=0))
        if first is not None and first.host_id == self._registry.host_id:
            for each in dead_hosts:
                await self._free(each)

    async def _free(self, host: shared.SharedHost) -> None:
        cache, key = self._registry.cache, f"{HOSTS}{host.index}"
        known = cache.rows.get(key)
        is_present = await self._registry.get(f"{PRESENT}{host.index}") is not None
        if is_present or await self._registry.get(key) != known:
            return  # the host has returned, and this process's cache is behind
        claims = cache.claims_of(host.id)
        log.warning(
            "releasing the addresses and names of a silent host",
            host=host.hostname,
            claims=len(claims),
        )
        for claim in (*claims, key):
            if cache.rows.get(key) != known:  # the host has just registered again
                return
            await self._registry.release(claim)
