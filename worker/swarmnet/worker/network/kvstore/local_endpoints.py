"""The endpoints of this host on networks of the cluster store: claimed, kept there, and released.

`by_id` is what is to be on this host, and the store follows: a claim that got lost there is made again, one
of a task that is gone, or never came to be, is released, after the kernel has let go of it. If somebody else
has the address or the name by then, as an operator gave it away, and keeps it, the task ends.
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
from swarmnet.core.network.addresses import bare, free_places
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.kvstore.changes import joinable
from swarmnet.core.network.kvstore.claims import CLAIMS, claimant, claims, endpoint_key, name_claim
from swarmnet.worker.network.kvstore.registry import Registry
from swarmnet.worker.network.kvstore.stores.store import ABSENT

log = structlog.get_logger()
_MOST_AMONG: Final = 256
_CALMER: Final = 0.8
"""Twice as many after each address that was lost, a fifth less after each that was not."""
_RETRY_S: Final = 1.0
YIELD_S: Final = 15.0
"""A task ends once another has its address or name for so long. In a store that was restored, claims of tasks
come back that are over: their hosts release them as soon as they see that."""
PAUSE_S: Final = 0.05
"""The store tells each of a thousand changes by itself: they are looked at together."""


class LocalEndpoints:
    """`changed` is called when `by_id` has; `is_held` says whether the kernel has something of a task,
    `check` refuses a network that this host cannot have."""

    def __init__(
        self,
        registry: Registry,
        changed: Callable[[], None],
        is_held: Callable[[str], bool],
        check: Callable[[types.Network], None],
    ) -> None:
        self._registry, self._changed, self._is_held, self._check = registry, changed, is_held, check
        self.by_id: dict[str, shared.SharedEndpoint] = {}
        """The endpoints of this host, by task id."""
        self.ending: set[str] = set()
        """The ids of the endpoints whose commands are to be stopped. Each stays until `remove` is called."""
        self._claiming: set[str] = set()
        self._disputed: dict[str, float] = {}
        """Since when another has what this host claims, by key, as of the last look."""
        self._among = 1.0
        """How many free addresses one is chosen from: the more others are after them, the more."""
        self._wake = asyncio.Event()

    def resume(self, is_alive: Callable[[shared.SharedEndpoint], bool]) -> None:
        """Go on with the endpoints of an earlier process that are still used."""
        known = self._registry.picture.of_host(self._registry.host_id)
        self.by_id = {each.task.meta.id: each for each in known if is_alive(each)}

    async def claim(self, network_ref: str, endpoint: shared.SharedEndpoint) -> None:
        """Claim a new endpoint's name and a free address on the network, and add it to this host.

        Raise NotFound, AlreadyExists if the name is taken, or ResourceExhausted if the network is full.
        """
        network, id_ = joinable(await self._registry.networks(), network_ref), endpoint.task.meta.id
        self._check(network)
        check_name(endpoint.name, "endpoint")
        endpoint.task.spec.networks.append(network.meta.id)
        self._claiming.add(id_)
        try:
            await self._take_name(endpoint, network)
            await self._take_address(endpoint, network)
            joinable(await self._registry.networks(), network.meta.id)  # not removed meanwhile
            await self._registry.save()  # a worker that is killed now finds the endpoint again
            self.by_id[id_] = endpoint
        finally:
            self._claiming.discard(id_)
            self.wake()  # releases the claims of a failed attempt
        self._changed()

    def end(self, endpoint_id: str) -> None:
        """Disconnect a connected process now, or mark a command's endpoint as ending."""
        if (endpoint := self.by_id.get(endpoint_id)) is None:
            return
        if endpoint.pid:
            self.remove(endpoint_id)
        else:
            self.ending.add(endpoint_id)
            self._changed()

    def remove(self, endpoint_id: str) -> None:
        """Remove an endpoint from this host. Its claims are released once the kernel no longer has it."""
        self.ending.discard(endpoint_id)
        if self.by_id.pop(endpoint_id, None) is not None:
            self._changed()
            self.wake()

    def wake(self) -> None:
        """Something may be different here or in the store."""
        self._wake.set()

    async def run(self) -> None:
        """Keeps this host's claims in the store up to date. Never returns."""
        while True:
            await self._wake.wait()
            await self._registry.connected.wait()
            self._wake.clear()
            try:
                await self._follow()
                await asyncio.sleep(PAUSE_S)
            except SwarmnetError as error:
                log.warning("the cluster store does not follow yet", error=error.message)
                self._wake.set()
                await asyncio.sleep(_RETRY_S)

    async def _follow(self) -> None:
        there = self._registry.picture.claims_of(self._registry.host_id)
        held = Counter(there.values())
        disputed, self._disputed = self._disputed, {}
        for task_id, endpoint in list(self.by_id.items()):
            if held[task_id] == CLAIMS or task_id in self.ending:
                continue
            for key, value in claims(endpoint).items():
                if key not in there:
                    await self._claim_again(key, value, task_id, disputed.get(key))
        for key, task_id in there.items():
            if task_id not in self.by_id.keys() | self._claiming and not self._is_held(task_id):
                await self._registry.release(key)

    async def _claim_again(self, key: str, value: bytes, task_id: str, since: float | None) -> None:
        """The store has lost it, or an operator has given it away. `since`: when another was first seen to
        have it."""
        if await self._registry.put(key, value, expect=ABSENT):
            return
        row, holder = await self._registry.get(key), task_id
        with suppress(DecodeError):  # somebody else writes there, and is no endpoint
            holder = claimant(key, row[0])[1] if row is not None else task_id
        if holder == task_id:
            return
        loop = asyncio.get_running_loop()
        since = loop.time() if since is None else since
        if (left_s := since + YIELD_S - loop.time()) > 0:
            self._disputed[key] = since
            loop.call_later(left_s, self.wake)
        else:
            log.error("address or name was given to another: the task ends", task=task_id, claim=key)
            self.end(task_id)

    async def _take_name(self, endpoint: shared.SharedEndpoint, network: types.Network) -> None:
        """AlreadyExists if somebody has it there."""
        key, value = name_claim(endpoint, network.meta.id)
        if not await self._registry.put(key, value, expect=ABSENT):
            raise AlreadyExists(
                f"endpoint with name {endpoint.name} already exists in network {network.name}",
                hint="Use another --name; `swarmnet network inspect` shows those that there are.",
            )

    async def _take_address(self, endpoint: shared.SharedEndpoint, network: types.Network) -> None:
        """Takes an address that nobody else has, as the store says: the first, or one of the first while
        others are after them, too."""
        used = set(self._registry.picture.endpoints.get(network.meta.id, ()))
        free = free_places(network.subnets, used, set())
        while some := list(islice(free, int(self._among))):
            random.shuffle(some)
            for place in some:
                if await self._take(endpoint, network.meta.id, place):
                    self._among = max(self._among * _CALMER, 1)
                    return
                self._among = min(self._among * 2, _MOST_AMONG)
        cidrs = ", ".join(each.cidr for each in network.subnets)
        raise ResourceExhausted(
            f"no free address on network {network.name} ({cidrs})",
            hint="`swarmnet network inspect` shows who has them. A silent host keeps its own for 10 minutes, "
            "or until `swarmnet network disconnect --force`.",
        )

    async def _take(self, endpoint: shared.SharedEndpoint, network_id: str, place: tuple[str, ...]) -> bool:
        """Whether nobody has it, and now this endpoint does. `place`: an address of each IP version."""
        first, second = (*place, "")[:2]
        del endpoint.task.attachments[:]
        endpoint.task.attachments.add(
            network_id=network_id, address=first, address_v6=second, mac=mac_of(bare(first))
        )
        key = endpoint_key(network_id, first)
        return await self._registry.put(key, endpoint.SerializeToString(), expect=ABSENT)


def find_endpoint(
    endpoints: Iterable[shared.SharedEndpoint], network: types.Network, ref: str
) -> shared.SharedEndpoint:
    """The endpoint with that name or task id. FailedPrecondition if none there has it."""
    for endpoint in endpoints:
        if ref in (endpoint.name, endpoint.task.meta.id):
            return endpoint
    raise FailedPrecondition(
        f"{ref} is not connected to network {network.name}",
        hint=f"`swarmnet network inspect {network.name}` shows what is.",
    )
