"""Deletion of a silent host's records, on purpose.

A silent host may have lost only the store, so its endpoints stay until an operator frees them or their
network is full. Only the record of a host without endpoints expires. A host that returns claims again what is
still free (local_endpoints.py).
"""

import asyncio
from collections.abc import Iterable
from typing import Final

import structlog

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.network.kvstore.changes import with_freed
from swarmnet.core.network.kvstore.claims import Claimant
from swarmnet.core.network.kvstore.records import HOSTS, PRESENT
from swarmnet.worker.network.kvstore.registry import Registry

log = structlog.get_logger()
_POLL_S: Final = 10.0


async def free_endpoint(registry: Registry, holder: Claimant) -> None:
    """Delete the claims of a silent host's endpoint. Raise FailedPrecondition if the host has returned."""
    claims = registry.cache.claims_of(holder.host_id)
    log.warning("freeing an endpoint of a silent host", host=holder.host_id, task=holder.endpoint_id)
    await _free(registry, holder, (key for key, id_ in claims.items() if id_ == holder.endpoint_id))


async def free_host(registry: Registry, host: shared.SharedHost) -> None:
    """Delete a silent host's record and all its claims. Raise FailedPrecondition if it has returned."""
    claims = registry.cache.claims_of(host.id)
    log.warning("removing a silent host", host=host.hostname, claims=len(claims))
    await _free(registry, Claimant(host.id, ""), (*claims, f"{HOSTS}{host.index}"))


async def _free(registry: Registry, holder: Claimant, keys: Iterable[str]) -> None:
    cache = registry.cache
    # Both as of now: whatever a returning host writes meanwhile has a later stamp and version, and stays.
    versions, stamp = {key: cache.version_of(key) for key in keys}, cache.last_stamp(holder.host_id)
    host = cache.host_of(holder.host_id)
    if host is not None and await registry.get(f"{PRESENT}{host.index}") is not None:
        raise FailedPrecondition(
            f"host {host.hostname} is not silent", hint="Stop its worker, and wait until its lease expires."
        )
    if stamp:  # the deletions of an older release's records are believed without this
        freed = shared.SharedFreed(host_id=holder.host_id, endpoint_id=holder.endpoint_id, stamp=stamp)
        await registry.change_networks(lambda stored: with_freed(stored, freed))
    for key, version in versions.items():
        await registry.release(key, version)


async def expire_hosts(registry: Registry) -> None:
    """Remove long silent hosts without endpoints, while this is the first present host. Never returns."""
    cache = registry.cache
    while True:
        await asyncio.sleep(_POLL_S)
        await registry.connected.wait()
        first = cache.present.get(min(cache.present, default=0))
        if first is None or first.host_id != registry.host_id:
            continue
        try:
            for each in cache.long_silent_hosts(registry.now()):
                if not cache.claims_of(each.id):
                    await free_host(registry, each)
        except SwarmnetError as error:
            log.warning("failed to remove a silent host", error=error.message)
