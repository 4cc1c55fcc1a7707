"""Keys of encrypted networks in the cluster store: sealed there, and rotated by one host at a time.

The steps are core/network/keys/rotation.py's, as in swarm mode; hosts acknowledge them with their
presence. Whoever has
`keeper` under its lease takes them. Each host that has --cluster-store-keys could read all keys, so fencing
one would keep nothing from it: one that does not follow in time is left behind, and catches up by itself.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.limits import EPOCH_SECRET_BYTES, KEY_ROTATION_PERIOD_S, ROTATION_DEADLINE_S
from swarmnet.core.moment import Moment
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.rotation import Ack, LastSteps, Terms
from swarmnet.core.network.kvstore.cache import KEEPER, KEYS
from swarmnet.core.network.kvstore.sealing import NONCE_BYTES, read_scope, seal, unseal
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.kvstore.registry import Registry
from swarmnet.worker.network.kvstore.stores.store import ABSENT

log = structlog.get_logger()

_TERMS: Final = Terms(KEY_ROTATION_PERIOD_S, ROTATION_DEADLINE_S)
_LONGEST_WAIT_S: Final = 30.0
_RETRY_S: Final = 1.0
_STRAY_S: Final = 3600.0


class Keyring:
    """`sealing` is empty on a host that has no encrypted networks; `lease` says which one it holds now."""

    def __init__(
        self, registry: Registry, sealing: tuple[SecretBytes, ...], lease: Callable[[], str]
    ) -> None:
        self._registry, self._sealing, self._lease = registry, sealing, lease
        self._wake = asyncio.Event()
        self._last_steps = LastSteps()
        self._strays: dict[str, float] = {}
        """Since when this host has seen keys without a network, by a clock that nobody sets."""
        self.last_error = ""

    def of(self, network_ids: Iterable[str]) -> list[dispatcher.ScopeKeys]:
        """What this host sends and receives with on these networks. One that cannot be opened is left out, so
        that nothing goes through it."""
        keys, self.last_error = [], ""
        for network_id in network_ids:
            if (row := self._registry.picture.keys.get(network_id)) is None:
                continue
            try:
                secrets = unseal(self._sealing, row)
            except SwarmnetError as error:
                self.last_error = error.message
                continue
            epochs = [
                dispatcher.EpochKey(number=epoch.number, role=epoch.role, secret=secrets[epoch.number])
                for epoch in read_scope(row).epochs
            ]
            keys.append(dispatcher.ScopeKeys(scope=network_id, epochs=epochs))
        return keys

    async def create_keys(self, network_id: str) -> None:
        """The first epoch of a network that is about to be."""
        scope = rotation.first_epoch(network_id, time.time(), _TERMS.period_s)
        await self._put(scope, {}, create=1, expect=ABSENT)

    async def drop(self, network_id: str) -> None:
        await self._registry.delete(KEYS + network_id)

    async def rotate(self, network_id: str) -> None:
        """Has the keys rotated as soon as possible; after the rotation that is in progress, if any."""
        while (row := await self._registry.get(KEYS + network_id)) is not None:
            stored = shared.SharedKeys.FromString(row[0])
            scope = read_scope(stored)
            scope.again = True
            scope.reason = scope.reason or "requested"
            if await self._put(scope, unseal(self._sealing, stored), create=0, expect=row[1]):
                return

    def wake(self) -> None:
        """Something is different in the store."""
        self._wake.set()

    async def run(self) -> None:
        """Rotates keys while it is this host's turn. Returns only if there is no key to seal them with."""
        while self._sealing:
            wait_s = _LONGEST_WAIT_S
            try:
                if self._registry.connected.is_set() and await self._is_keeper():
                    wait_s = min(wait_s, await self._advance_all())
            except FailedPrecondition as error:  # others may be able to
                log.warning("keys cannot be rotated by this host", error=error.message)
                await self._registry.give_up(KEEPER)
                await asyncio.sleep(_LONGEST_WAIT_S)
            except SwarmnetError as error:
                log.warning("keys not looked after", error=error.message)
                wait_s = _RETRY_S
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wake.wait()
            self._wake.clear()

    async def _is_keeper(self) -> bool:
        """Take the place if it is free."""
        host_id = self._registry.host_id.encode()
        if (row := self._registry.picture.rows.get(KEEPER)) is not None:
            return row[0] == host_id
        lease = self._lease()
        return bool(lease) and await self._registry.put(KEEPER, host_id, expect=ABSENT, lease=lease)

    async def _advance_all(self) -> float:
        """Takes the next step of every rotation that is due; returns in how many seconds to look again."""
        await self._drop_strays()
        there = self._registry.picture.keys.keys()
        self._last_steps.keep_only(there)
        waits, refusals = [_LONGEST_WAIT_S], list[FailedPrecondition]()
        for network_id in list(there):
            try:
                waits.append(await self._advance(network_id))
            except FailedPrecondition as error:  # the other networks' keys rotate all the same
                refusals.append(error)
        if refusals:
            raise refusals[0]
        return min(waits)

    async def _drop_strays(self) -> None:
        """Keys of networks that were never made, or are gone: whoever asked for that got no answer."""
        picture, now = self._registry.picture, time.monotonic()
        strays = picture.keys.keys() - {each.meta.id for each in picture.networks.networks}
        self._strays = {network_id: self._strays.get(network_id, now) for network_id in strays}
        old = {network_id for network_id, since in self._strays.items() if now - since > _STRAY_S}
        if old:  # the store itself may know better than this host
            for each in old - {known.meta.id for known in (await self._registry.networks()).networks}:
                await self.drop(each)

    async def _advance(self, network_id: str) -> float:
        """All steps of one network that can be taken now; how long the next one is to wait."""
        left_behind: frozenset[str] = frozenset()
        while (stored := self._registry.picture.keys.get(network_id)) is not None:
            scope, now = read_scope(stored), Moment(time.time(), time.monotonic())
            up, reports = self.holders(network_id)
            step = rotation.advance(
                scope, up - left_behind, reports, now, _TERMS, timers=self._last_steps.of(scope)
            )
            if step.fence:
                log.warning(
                    "hosts left behind in a key rotation", network=network_id, hosts=sorted(step.fence)
                )
                left_behind |= step.fence
                continue
            if step.scope is None:
                self._last_steps.note(scope, step.timers)
                return max(step.wake_at - now, 0.05)
            version = self._registry.picture.rows[KEYS + network_id][1]
            if not await self._put(
                step.scope, unseal(self._sealing, stored), create=step.create, expect=version
            ):
                return _RETRY_S  # somebody has changed it, and the watch is about to tell
        return _LONGEST_WAIT_S

    def holders(self, network_id: str) -> tuple[frozenset[str], dict[str, Ack]]:
        """The hosts on the network that are present, and what each of them has of its keys."""
        picture = self._registry.picture
        on = {each.task.node_id for each in picture.endpoints.get(network_id, {}).values()}
        reports = {}
        for host in picture.present.values():
            for report in host.scopes:
                if report.scope == network_id:
                    reports[host.host_id] = Ack(
                        frozenset(report.installed), report.sending, report.exhausted, retired=report.retired
                    )
        return frozenset(each.host_id for each in picture.present.values() if each.host_id in on), reports

    async def _put(
        self, scope: types.KeyScope, secrets: dict[int, bytes], *, create: int, expect: int
    ) -> bool:
        """Writes the scope with exactly the secrets of its live epochs; the new one is made here."""
        kept = rotation.kept_secrets(scope, secrets, create, os.urandom(EPOCH_SECRET_BYTES))
        sealed = seal(self._sealing, scope, kept, os.urandom(NONCE_BYTES))
        return await self._registry.put(KEYS + scope.meta.id, sealed.SerializeToString(), expect=expect)
