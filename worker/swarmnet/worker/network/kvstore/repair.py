"""Repair of the cluster store from this host's cache: lost records are written back, and ended ones deleted.

A present host rewrites its own records, and the others leave those to it. All hosts look after the rest: the
table of networks, their keys, and the records of silent hosts. Every write is a compare-and-swap, so they may
do that at the same time.
"""

import asyncio
import random
from typing import Final

import structlog

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.network.kvstore.claims import Claim, claimant
from swarmnet.core.network.kvstore.records import NETWORKS, parse
from swarmnet.worker.network.kvstore.registry import Registry

log = structlog.get_logger()
_FIRST_DELAY_S: Final = 0.1
_LONGEST_DELAY_S: Final = 5.0
"""The delay grows while damage recurs, so that hosts that disagree do not flood the store."""


class Repair:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def run(self) -> None:
        """Repair the store whenever it is damaged. Never returns."""
        loop, delay_s, repaired_at = asyncio.get_running_loop(), _FIRST_DELAY_S, 0.0
        while True:
            await self._registry.connected.wait()
            if not self._due():
                await self._registry.changed.wait()
                continue
            is_recurring = loop.time() - repaired_at < _LONGEST_DELAY_S
            delay_s = min(2 * delay_s, _LONGEST_DELAY_S) if is_recurring else _FIRST_DELAY_S
            await asyncio.sleep(delay_s * random.uniform(0.5, 1))  # noqa: S311 (spreads the hosts' writes)
            try:
                await self._repair()
            except SwarmnetError as error:
                log.warning("failed to repair the cluster store", error=error.message)
            repaired_at = loop.time()

    def _due(self) -> list[str]:
        """Return the keys for this host to repair. The table is last: nothing is allocated before it."""
        cache = self._registry.cache
        if not cache.damaged or not self._registry.is_writable():
            return []
        if NETWORKS in cache.damaged:
            return [*sorted(cache.damaged - {NETWORKS}), NETWORKS]
        present = {each.host_id for each in cache.present.values()}
        return [key for key in sorted(cache.damaged) if not self._is_left_to_owner(key, present)]

    def _is_left_to_owner(self, key: str, present: set[str]) -> bool:
        cache = self._registry.cache
        match cache.records.get(key) or parse(key, cache.stored[key][0]):
            case shared.SharedHost() as host:
                owner_id = host.id
            case claim if isinstance(claim, Claim):
                owner_id = claimant(claim).host_id
            case _:
                return False
        if owner_id == self._registry.host_id:
            return key in cache.values  # this host's other parts write, and this one deletes
        owner = cache.host_of(owner_id)
        return owner is not None and bool(owner.stamp) and owner_id in present

    async def _repair(self) -> None:
        cache = self._registry.cache
        table = await self._registry.get(NETWORKS)
        if table != cache.stored.get(NETWORKS):
            return  # the watch is behind, and the table may yet explain a deletion
        if due := self._due():
            log.warning("cluster store has lost or outdated keys; repairing it from the cache", keys=len(due))
        for key in due:
            if key not in cache.damaged:
                continue
            if key in cache.values:
                await self._registry.put(key, cache.values[key], expect=cache.version_of(key))
            else:
                await self._registry.release(key, cache.version_of(key))
