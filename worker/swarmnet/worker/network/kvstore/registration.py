"""This host's record in the cluster store: its index, its public keys and the list of its endpoints.

A host that starts from a copy of another's disk has that host's id. It looks like a host that has moved to
another address, so either one writes nothing until the store shows that no other machine uses the id.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import FailedPrecondition, SwarmnetError, Unavailable
from swarmnet.core.limits import MAX_NODES
from swarmnet.core.network.addressing.addresses import next_index
from swarmnet.core.network.kvstore.claims import mark_of
from swarmnet.core.network.kvstore.records import HOSTS, PRESENT
from swarmnet.worker.network.kvstore.reaper import free_host
from swarmnet.worker.network.kvstore.registry import Registry

_RENEWALS_OF_A_LIVE_HOST: Final = 4
"""A lease that outlasts this many TTLs is being renewed, so it is not left over from before a move."""


class Registration:
    """Writes this host's record. `host` is that record, with index 0 until the host may use one.

    `has_address` says whether one of this machine's interfaces has the address in the record.
    """

    def __init__(
        self, registry: Registry, host: shared.SharedHost, ttl_s: float, *, has_address: bool
    ) -> None:
        self._registry, self._ttl_s, self._has_address = registry, ttl_s, has_address
        self.host = host
        host.id = registry.host_id
        self._writing = asyncio.Lock()
        self._rival_since: float | None = None
        self._is_clone = False
        if (known := registry.cache.host_of(host.id)) is None:
            return
        host.listed_at, host.endpoints[:] = known.listed_at, known.endpoints
        if self._may_be_other_machine(known):
            registry.refusal = Unavailable(
                "this host has moved, and has yet to register in the cluster store", hint="Try again."
            )
            return
        host.index, host.stamp = known.index, known.stamp
        if known.pair_key == host.pair_key:
            host.epoch_pair_keys.extend(known.epoch_pair_keys)

    def set_pair_keys(self, keys: Mapping[tuple[str, int], bytes]) -> bool:
        """Set the public keys, by network id and epoch, for the next `write`. Report whether they changed."""
        listed = [shared.SharedPairKey(network_id=id_, epoch=n, key=keys[id_, n]) for id_, n in sorted(keys)]
        if listed == list(self.host.epoch_pair_keys):
            return False
        del self.host.epoch_pair_keys[:]
        self.host.epoch_pair_keys.extend(listed)
        return True

    async def list_endpoints(self, ids: Iterable[str]) -> None:
        """Tell all hosts that these are the only endpoints that this host still has."""
        self._registry.check_writable()
        self.host.endpoints[:] = sorted(map(mark_of, ids))
        self.host.listed_at = self._registry.next_stamp()
        await self.write()

    @asynccontextmanager
    async def wanting(self, key: str) -> AsyncIterator[None]:
        """Ask the host that has an address to release it, unless its container runs."""
        self.host.wanted.append(key)
        try:
            await self.write()
            yield
        finally:
            self.host.wanted.remove(key)
            with suppress(SwarmnetError):  # `Presence` writes it when the store is back
                await self.write()

    async def write(self, *, always: bool = False) -> None:
        """Write the record if the store lacks it, allocating an index if it has none.

        Raise FailedPrecondition if another machine has this host's id or address.
        """
        async with self._writing:
            while always or not self._is_stored():
                changed = self._registry.changed
                if await self._try_write():
                    return
                await _wait(changed, self._ttl_s)  # the watch is about to show the other write

    def _is_stored(self) -> bool:
        cache, key = self._registry.cache, f"{HOSTS}{self.host.index}"
        return cache.has(key, cache.serialize(key, self.host))

    async def _try_write(self) -> bool:
        registry, cache = self._registry, self._registry.cache
        await self._check_id()
        registry.check_writable()
        await self._replace_predecessor()
        known = cache.host_of(self.host.id)
        record = shared.SharedHost()
        record.CopyFrom(self.host)
        record.index, record.stamp = known.index if known else self._free_index(), registry.next_stamp()
        key = f"{HOSTS}{record.index}"
        if not await registry.write(key, record, expect=cache.version_of(key)):
            return False
        self.host.index, self.host.stamp = record.index, record.stamp
        return True

    def _free_index(self) -> int:
        """Return the index that this host had if it is free, because its tunnels depend on it, or another."""
        cache = self._registry.cache
        indices = (key.removeprefix(HOSTS) for key in cache.stored if key.startswith(HOSTS))
        used = {int(each) for each in indices if each.isdecimal()} | cache.hosts.keys()  # even invalid ones
        if self.host.index and self.host.index not in used:
            return self.host.index
        return next_index(used, 0, MAX_NODES, "hosts")

    def _may_be_other_machine(self, known: shared.SharedHost) -> bool:
        if known.data_path_address != self.host.data_path_address:
            return True
        # A copied configuration names the original's address. A host behind NAT looks the same after a boot.
        return not self._has_address and known.pair_key not in (b"", self.host.pair_key)

    async def _check_id(self) -> None:
        """Raise FailedPrecondition, and let this host write nothing, while another machine uses its id."""
        known = self._registry.cache.host_of(self.host.id)
        if known is not None and self._may_be_other_machine(known) and await self._is_used_by(known):
            self._registry.refusal = FailedPrecondition(
                f"host {known.hostname} at {known.data_path_address} has this host's id",
                hint="If this host's disk is a copy of that one, stop the worker, remove "
                f"{self._registry.folder} and start it again. If this host has moved, it registers when its "
                "old lease expires, or after `swarmnet node rm` of its old entry on another host.",
            )
            raise self._registry.refusal
        self._registry.refusal, self._rival_since, self._is_clone = None, None, False

    async def _is_used_by(self, known: shared.SharedHost) -> bool:
        registry = self._registry
        has_written_since = registry.cache.last_stamp(known.id) > registry.last_stamp
        if self._is_clone or (has_written_since and known.data_path_address != self.host.data_path_address):
            return True
        if await registry.get(f"{PRESENT}{known.index}") is None:
            return False
        if self._rival_since is None:
            self._rival_since = registry.now()
        # Remember it, or this host would take over when an outage of the store ends the original's lease.
        self._is_clone = registry.now() - self._rival_since > _RENEWALS_OF_A_LIVE_HOST * self._ttl_s
        return True

    async def _replace_predecessor(self) -> None:
        """Remove an earlier host with this address from the cluster store, with its endpoints' reservations.

        This happens after a reinstallation. Raise FailedPrecondition if that host still holds its lease.
        """
        for other in list(self._registry.cache.hosts.values()):
            if other.id == self.host.id or other.data_path_address != self.host.data_path_address:
                continue
            if await self._registry.get(f"{PRESENT}{other.index}") is not None:
                raise FailedPrecondition(
                    f"host {other.hostname} has the address {other.data_path_address} already",
                    hint="Give each host its own address with --cluster-advertise ADDR. If this host was "
                    "reinstalled, it registers automatically when the old lease expires.",
                )
            await free_host(self._registry, other)


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    try:
        await asyncio.wait_for(event.wait(), timeout_s)
    except TimeoutError:
        raise Unavailable("this host's copy of the cluster store is behind", hint="Try again.") from None
