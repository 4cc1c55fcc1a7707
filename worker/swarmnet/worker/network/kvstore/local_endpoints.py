"""This host's endpoints in the cluster store: claiming, maintaining and releasing their addresses and names.

`by_id` is the desired state, and the store is reconciled with it. A lost claim is made again. A claim without
an endpoint is released once the kernel no longer has the endpoint. If an operator has given a claim to
another endpoint, which keeps it, the local endpoint ends.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, ResourceExhausted, SwarmnetError
from swarmnet.core.ids import check_name
from swarmnet.core.network.addresses import bare
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.kvstore.changes import find_joinable
from swarmnet.core.network.kvstore.claims import CLAIMS, claimant, claims, endpoint_key, name_claim
from swarmnet.worker.network.kvstore.registry import Registry
from swarmnet.worker.network.kvstore.stores.store import ABSENT

log = structlog.get_logger()
_MAX_CANDIDATES: Final = 256
_NARROWING: Final = 0.8
"""The factor by which the choice of addresses narrows after a success. It doubles after a conflict."""
_RETRY_S: Final = 1.0
YIELD_S: Final = 15.0
"""The time for which another endpoint must hold a local one's claim before the local one ends.

A restored store brings back claims of ended endpoints, which their hosts need time to release.
"""
PAUSE_S: Final = 0.05
"""The pause between passes, so that a burst of store changes is handled in batches."""


class LocalEndpoints:
    """This host's endpoints, and their claims on addresses and names in the cluster store.

    `changed` is called when the endpoints change. `is_held` reports whether the kernel still has an endpoint,
    and `check` raises an error for a network that this host cannot join.
    """

    def __init__(
        self,
        registry: Registry,
        changed: Callable[[], None],
        is_held: Callable[[str], bool],
        check: Callable[[types.Network], None],
    ) -> None:
        self._registry, self._changed, self._is_held, self._check = registry, changed, is_held, check
        self.by_id: dict[str, shared.SharedEndpoint] = {}
        """This host's endpoints."""
        self.ending: set[str] = set()
        """The ids of the endpoints that are to end. Each stays until `remove` is called."""
        self._claiming: set[str] = set()
        self._disputed: dict[str, float] = {}
        """The time since which another endpoint has held each of this host's claims, by key."""
        self._candidates = 1.0
        """The number of free addresses from which one is picked at random. It grows with contention."""
        self._wake = asyncio.Event()

    def resume(self, is_alive: Callable[[shared.SharedEndpoint], bool]) -> None:
        """Adopt the previous process's endpoints that are still in use."""
        known = self._registry.cache.endpoints_of_host(self._registry.host_id)
        self.by_id = {each.task.meta.id: each for each in known if is_alive(each)}

    async def claim(self, network_ref: str, endpoint: shared.SharedEndpoint) -> None:
        """Claim a new endpoint's name and a free address on the network, and add it to this host.

        Raise NotFound, AlreadyExists if the name is taken, or ResourceExhausted if the network is full.
        """
        network, id_ = find_joinable(await self._registry.networks(), network_ref), endpoint.task.meta.id
        self._check(network)
        check_name(endpoint.name, "endpoint")
        endpoint.task.spec.networks.append(network.meta.id)
        self._claiming.add(id_)
        try:
            await self._claim_name(endpoint, network)
            await self._claim_address(endpoint, network)
            find_joinable(await self._registry.networks(), network.meta.id)  # not removed meanwhile
            await self._registry.save()  # a worker that is killed now finds the endpoint again
            self.by_id[id_] = endpoint
        finally:
            self._claiming.discard(id_)
            self.wake()  # releases the claims of a failed attempt
        self._changed()

    def end(self, endpoint_id: str) -> None:
        """End an endpoint: detach its process, or stop its `swarmnet run` command."""
        if endpoint_id in self.by_id:
            self.ending.add(endpoint_id)
            self._changed()

    def remove(self, endpoint_id: str) -> None:
        """Remove an endpoint from this host. Its claims are released once the kernel no longer has it."""
        self.ending.discard(endpoint_id)
        if self.by_id.pop(endpoint_id, None) is not None:
            self._changed()
            self.wake()

    def wake(self) -> None:
        """Request a check of this host's address and name claims in the cluster store."""
        self._wake.set()

    async def run(self) -> None:
        """Keep this host's address and name claims in the cluster store up to date. Never returns."""
        while True:
            await self._wake.wait()
            await self._registry.connected.wait()
            self._wake.clear()
            try:
                await self._follow()
                await asyncio.sleep(PAUSE_S)
            except SwarmnetError as error:
                log.warning("failed to update claims in the cluster store", error=error.message)
                self._wake.set()
                await asyncio.sleep(_RETRY_S)

    async def _follow(self) -> None:
        claimed = self._registry.cache.claims_of(self._registry.host_id)
        held = Counter(claimed.values())
        disputed, self._disputed = self._disputed, {}
        for id_, endpoint in list(self.by_id.items()):
            if held[id_] == CLAIMS or id_ in self.ending:
                continue
            for key, value in claims(endpoint).items():
                if key not in claimed:
                    await self._claim_again(key, value, id_, disputed.get(key))
        for key, id_ in claimed.items():
            if id_ not in self.by_id.keys() | self._claiming and not self._is_held(id_):
                await self._registry.release(key)

    async def _claim_again(self, key: str, value: bytes, id_: str, since: float | None) -> None:
        """Rewrite an endpoint's missing address or name claim in the cluster store.

        End the endpoint if another one has held the claim for YIELD_S. `since` is when that was first seen.
        """
        if await self._registry.put(key, value, expect=ABSENT):
            return
        row, holder = await self._registry.get(key), id_
        with suppress(DecodeError):  # another program wrote the key
            holder = claimant(key, row[0])[1] if row is not None else id_
        if holder == id_:
            return
        loop = asyncio.get_running_loop()
        since = loop.time() if since is None else since
        if (left_s := since + YIELD_S - loop.time()) > 0:
            self._disputed[key] = since
            loop.call_later(left_s, self.wake)
        else:
            log.error("address or name was reassigned; ending the endpoint", task=id_, claim=key)
            self.end(id_)

    async def _claim_name(self, endpoint: shared.SharedEndpoint, network: types.Network) -> None:
        """Claim the endpoint's name. Raise AlreadyExists if it is taken on the network."""
        key, value = name_claim(endpoint, network.meta.id)
        if not await self._registry.put(key, value, expect=ABSENT):
            raise AlreadyExists(
                f"endpoint with name {endpoint.name} already exists in network {network.name}",
                hint="Use another --name. Run `swarmnet network inspect` to see the names in use.",
            )

    async def _claim_address(self, endpoint: shared.SharedEndpoint, network: types.Network) -> None:
        """Claim the first free address, or under contention a random one of the first few.

        Raise ResourceExhausted if the network is full.
        """
        free = self._registry.cache.addresses.on(network.meta.id).free_addresses(network.subnets)
        while candidates := list(islice(free, int(self._candidates))):
            random.shuffle(candidates)
            for addresses in candidates:
                if await self._try_claim(endpoint, network.meta.id, addresses):
                    self._candidates = max(self._candidates * _NARROWING, 1)
                    return
                self._candidates = min(self._candidates * 2, _MAX_CANDIDATES)
        cidrs = ", ".join(each.cidr for each in network.subnets)
        raise ResourceExhausted(
            f"no free address on network {network.name} ({cidrs})",
            hint="Run `swarmnet network inspect` to see the addresses in use. A silent host keeps its own "
            "for 10 minutes, or until `swarmnet network disconnect --force`.",
        )

    async def _try_claim(
        self, endpoint: shared.SharedEndpoint, network_id: str, addresses: tuple[str, ...]
    ) -> bool:
        """Try to claim `addresses`, one for each IP version, for the endpoint. Return True on success."""
        first, second = (*addresses, "")[:2]
        del endpoint.task.attachments[:]
        endpoint.task.attachments.add(
            network_id=network_id, address=first, address_v6=second, mac=mac_of(bare(first))
        )
        key = endpoint_key(network_id, first)
        return await self._registry.put(key, endpoint.SerializeToString(), expect=ABSENT)


def find_endpoint(
    endpoints: Iterable[shared.SharedEndpoint], network: types.Network, ref: str
) -> shared.SharedEndpoint:
    """Return the endpoint with that name or id. Raise FailedPrecondition if there is none."""
    for endpoint in endpoints:
        if ref in (endpoint.name, endpoint.task.meta.id):
            return endpoint
    raise FailedPrecondition(
        f"{ref} is not connected to network {network.name}",
        hint=f"Run `swarmnet network inspect {network.name}` to list its endpoints.",
    )
