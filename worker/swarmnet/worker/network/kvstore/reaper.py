"""What dead hosts had in the cluster store: their addresses and names are free again.

Every host sees who is silent; of those that are there, the one with the lowest index acts. A host that comes
back meanwhile takes again what is still free, and gives up the rest (places.py).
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
_LOOK_S: Final = 10.0


class Reaper:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def run(self) -> None:
        """Looks again and again who is dead. Never returns."""
        while True:
            await self._registry.connected.wait()
            try:
                await self._look()
            except SwarmnetError as error:
                log.warning("dead hosts not looked after", error=error.message)
            await asyncio.sleep(_LOOK_S)

    async def _look(self) -> None:
        picture = self._registry.picture
        dead = picture.dead(self._registry.now())
        first = picture.present.get(min(picture.present, default=0))
        if first is not None and first.host_id == self._registry.host_id:
            for each in dead:
                await self._free(each)

    async def _free(self, host: shared.SharedHost) -> None:
        picture, key = self._registry.picture, f"{HOSTS}{host.index}"
        known = picture.rows.get(key)
        is_present = await self._registry.get(f"{PRESENT}{host.index}") is not None
        if is_present or await self._registry.get(key) != known:
            return  # it is back, or was: this process was paused, and has not been told yet
        claims = picture.claims_of(host.id)
        log.warning(
            "host silent for too long: its addresses and names are free",
            host=host.hostname,
            claims=len(claims),
        )
        for taken in (*claims, key):
            if picture.rows.get(key) != known:  # it returns
                return
            await self._registry.release(taken)
